"""Hold a learner to its privacy budget: check and record each noisy step, and limit what it reports."""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, cast

import torch
from torch import nn
from torch.optim import Optimizer

from isles.proto.errors import ConfigError, UsageError
from isles.proto.messages import PrivacyReport
from isles.proto.run.manifest import Role
from isles.proto.runtime.clock import Clock
from isles.workers.learner.privacy.accounting import Account
from isles.workers.learner.privacy.batches import BatchStream
from isles.workers.learner.privacy.budget import PrivacyBudget, private_optimizer
from isles.workers.learner.privacy.entropy import refresh, refresh_defaults
from isles.workers.learner.privacy.ledger import Ledger, Mechanism
from isles.workers.learner.privacy.ledger_places import LedgerPlaces
from isles.workers.learner.privacy.step_checks import StepChecks
from isles.workers.learner.privacy.step_permit import StepPermit
from isles.workers.learner.tensors.inspection import ModelTensors

TIME_LEVELS_PER_DOUBLING: Final = 2
"""Resolution of the reported step time. The sync schedule needs only a rough speed."""


class PrivacyGuard:
    """Connects a `PrivacyBudget` to a learner. Call `open`, join the run, and call `start`.

    Use it only on the training thread, except for `report`. Raises ConfigError if the optimizer is not supported.
    """

    def __init__(self, budget: PrivacyBudget, model: nn.Module, optimizers: Sequence[Optimizer], clock: Clock) -> None:
        self.share = budget.share
        self._budget = budget
        self._optimizer = private_optimizer(model, optimizers)
        self._sampler = cast(Any, budget.loader.batch_sampler)
        self._clock = clock
        self.inner_optimizer: Optimizer = self._optimizer.original_optimizer
        """What the learner hooks and checkpoints. It steps once for each noisy step, and has all the state."""
        self.num_examples = int(self._sampler.num_samples)
        self.batch_size: int = max(1, round(self.num_examples * self._sampler.sample_rate))
        self._account: Account
        self._is_open = self._is_spent = False
        self._hooks = ExitStack()
        self._generators: list[torch.Generator] = []
        self._num_draws = 1
        """Poisson draws in the latest step. The next step is expected to have as many."""
        self._num_uncounted = self._num_timed = 0
        self._seconds = 0.0

    # ---------------------------------------------------------------------------------------------- joining and leaving

    def open(self, places: LedgerPlaces) -> Ledger:
        """Lock and read the ledger. Raises ConfigError if it is unusable, or the model was trained without it."""
        budget = self._budget
        ledger, accountant = places.open(budget.ledger), budget.engine.accountant
        self._account = Account(ledger, accountant, budget.epsilon, budget.delta, self._clock)
        self._is_open = True
        history, has_gradients = self._account.history, any(one.grad is not None for one in self._optimizer.params)
        if accountant.history not in ([], history) or (has_gradients and not history):
            raise ConfigError(
                f"The model or the PrivacyEngine has seen steps that differ from the privacy ledger {ledger.path}. "
                "Take no step before the Learner starts, and do not load the accountant from a checkpoint: the ledger "
                "restores it."
            )
        accountant.history = list(history)
        self._is_spent = not self._allows_step()
        return ledger

    def start(self, num_steps: int, is_budget_reached: Callable[[], bool]) -> None:
        """Guard the optimizer. Call it before anything is submitted. `num_steps` are those of a restored checkpoint.

        Raises:
            ConfigError: If the checkpoint is newer than the ledger.
        """
        if num_steps > self._account.num_steps:
            raise ConfigError(
                f"The checkpoint has {num_steps} steps, but the privacy ledger {self._account.ledger.path} has only "
                f"{self._account.num_steps}. Restore the newest ledger: without it, the epsilon spent is unknown."
            )
        optimizer = self._optimizer
        if not self._budget.engine.secure_mode:  # which has a cryptographic generator
            optimizer.generator = torch.Generator(optimizer.params[0].device)
            self._sampler.generator = torch.Generator()
            self._generators = [optimizer.generator, self._sampler.generator]
            self._refresh()
        refresh_defaults()
        permit = self._hooks.enter_context(closing(StepPermit(optimizer.params)))
        checks = self._hooks.enter_context(closing(StepChecks(optimizer, self._budget.loader)))
        stream = BatchStream(self._budget.loader, optimizer, checks, is_budget_reached)
        self._budget.stream = self._hooks.enter_context(closing(stream))
        self._hooks.callback(setattr, self._budget, "stream", None)
        self._hooks.callback(optimizer.attach_step_hook, optimizer.step_hook)
        optimizer.attach_step_hook(partial(self._on_noisy_gradient, checks, permit, optimizer.step_hook))

    def stop(self) -> None:
        """Record that the learner takes no more steps. Call it before the drain."""
        # After a restart, the learner would expect a step of one draw, which may still fit.
        is_used_up = self._num_draws > 1 and not self._allows_step()
        self._account.settle(is_stopping=True, is_used_up=is_used_up)
        self._is_spent = not self._allows_step()

    def close(self) -> None:
        """Remove the hooks and release the ledger. Idempotent."""
        self._hooks.close()
        if self._is_open:
            self._is_open = False
            with suppress(UsageError):  # the reserved steps then stay spent
                self._account.settle(is_stopping=False)
            self._account.ledger.close()

    # --------------------------------------------------------------------------------------------------------- training

    def is_spent(self) -> bool:
        """Return whether another step, with the optimizer's present noise, would exceed the budget."""
        if self._is_open:
            self._is_spent = not self._allows_step()
        return self._is_spent

    def look_ahead(self, num_steps: int) -> None:
        """Ask the slow accountant about these steps now, so that it does not lengthen them."""
        self._account.allows(self._mechanism(self._sampler.sample_rate), num_steps + 1)

    def _allows_step(self) -> bool:
        return self._account.allows(self._mechanism(self._sampler.sample_rate), self._num_draws)

    def _mechanism(self, sample_rate: float) -> Mechanism:
        """Describe each draw of a step.

        A row can be in all k draws of a step, so they are not one draw at k times the rate. The step is the sum of k
        steps with 1 / k of the noise's variance each, and is accounted as those.

        Opacus's accountant assumes 1 / len(loader), which rounding can make the higher rate.
        """
        noise = float(self._optimizer.noise_multiplier)
        if not 0 < noise < math.inf:
            raise ConfigError(f"noise_multiplier = {noise:g} gives no privacy. Use a positive number.")
        return noise / math.sqrt(self._num_draws), min(1.0, max(sample_rate, 1 / len(self._sampler)))

    def _on_noisy_gradient(self, checks: StepChecks, permit: StepPermit, opacus_hook: Any, optimizer: Any) -> None:
        """Admit and record a step. Opacus calls this after adding the noise, and before the parameters change."""
        self._check_generators()
        self._num_draws, sample_rate = checks.finish_step()
        mechanism = self._mechanism(sample_rate)
        if not self._account.allows(mechanism, self._num_draws):
            raise UsageError(
                f"This step would exceed the privacy budget of epsilon {self._budget.epsilon:g}, so it was not taken. "
                "Check learner.budget_reached before each step."
            )
        for _ in range(self._num_draws):
            self._account.spend(mechanism)
        opacus_hook(optimizer)
        self._budget.engine.accountant.history = list(self._account.history)
        self._num_uncounted += 1
        self._refresh()
        permit.is_granted = True

    def _check_generators(self) -> None:
        if self._generators and self._generators != [self._optimizer.generator, self._sampler.generator]:
            raise UsageError("The generator of the noise or the sampler was replaced. Leave both to the Learner.")

    def _refresh(self) -> None:
        """Renew the generators for each step, so that learning the state of one step reveals no other."""
        for generator in self._generators:
            refresh(generator)

    # --------------------------------------------------------------------------------------------- what leaves the site

    def take_tokens(self) -> int:
        """Return the nominal tokens of the noisy steps since the last call."""
        num_steps, self._num_uncounted = self._num_uncounted, 0
        return num_steps * self.batch_size * self._budget.tokens_per_example

    def nominal_seconds(self, seconds: float) -> float:
        """Replace a step's duration, which follows the size of its batch, with the rounded mean of all steps."""
        self._num_timed += 1
        self._seconds += seconds
        if self._seconds <= 0:
            return 0.0
        level = round(TIME_LEVELS_PER_DOUBLING * math.log2(self._seconds / self._num_timed))
        return math.pow(2, level / TIME_LEVELS_PER_DOUBLING)

    def withhold_buffers(self, tensors: ModelTensors, roles: Mapping[str, Role]) -> ModelTensors:
        """Keep all buffers at the site, unless it shares them. `roles` are those of an existing run.

        Other sites may have started that run with masks and the like, which this one then receives, but never sends.
        """
        if "buffers" in self.share:
            return tensors
        received = frozenset(name for name in tensors.buffers if roles.get(name) in ("buffer_bits", "frozen"))
        kept = tensors.buffers.keys() - received
        specs = [
            replace(spec, role="buffer_skip", values_digest="")
            if spec.name in kept and (spec.num_values or spec.name not in roles)
            else spec
            for spec in tensors.specs
        ]
        return replace(tensors, specs=tuple(specs), withheld=received)

    def report(self) -> PrivacyReport:
        """Describe the ledger for the broker. Any thread may call this after `open`."""
        return PrivacyReport(
            ledger=self._account.ledger.content.id,
            steps=self._account.num_steps,
            epsilon=self._budget.epsilon,
            delta=self._budget.delta,
            is_spent=self._is_spent,
        )
