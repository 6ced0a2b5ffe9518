"""The public description of a site's privacy budget, and the checks of the Opacus objects that come with it."""

import math
from collections.abc import Collection, Iterator, Sequence
from numbers import Real
from pathlib import Path
from typing import Any, Final

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader
lazy from opacus import PrivacyEngine, grad_sample
lazy from opacus.optimizers import DPOptimizer, DPOptimizerFastGradientClipping, DPPerLayerOptimizer
lazy from opacus.utils.uniform_sampler import UniformWithReplacementSampler

from isles.proto.errors import ConfigError, UsageError
from isles.proto.runtime.extras import require
from isles.workers.learner.dataset_rows import count_repeats
from isles.workers.learner.privacy.accounting import epsilon_of
from isles.workers.learner.privacy.batches import BatchStream

SHAREABLE: Final = ("buffers", "metrics", "validation")
ACCOUNTANTS: Final = ("prv", "rdp")
"""Those that give an upper bound. Opacus warns that `gdp` can underestimate epsilon."""


class PrivacyBudget:
    """A site's limit on differential privacy. Pass it to a `Learner`, with the model and optimizer from Opacus.

    `Learner.budget_reached` becomes true when one more step would exceed `epsilon`, and `optimizer.step()` then raises
    UsageError. The run ends once all sites have stopped. Noise, sampling and dropout take fresh entropy from the
    system, whatever the seeds. A site has one worker, with one process and one device.

    Take the batches from `batches`, and train on each as it is. `optimizer.step()` raises UsageError if the sizes show
    otherwise, or if Opacus has not clipped every example. A `Subset`, `ConcatDataset` or `select` that repeats rows
    is refused. Other resampling, within a batch or in the data set, goes unnoticed and makes epsilon too low.

    Example:
        Train until the budget is spent:

            engine = PrivacyEngine()
            model, optimizer, loader = engine.make_private(
                module=model, optimizer=optimizer, data_loader=loader, noise_multiplier=1.1, max_grad_norm=1.0
            )
            privacy = PrivacyBudget(engine, loader, epsilon=1.0, delta=1e-5)
            with Learner(model, optimizer, privacy=privacy, checkpoint_dir="checkpoints") as learner:
                for inputs, labels in privacy.batches():
                    optimizer.zero_grad()
                    loss(model(inputs), labels).backward()
                    optimizer.step()
                    learner.step(tokens=len(inputs))
                learner.load_final_weights()

    Args:
        engine: The `PrivacyEngine`, with the accountant `prv` or `rdp`. Starting the worker loads the steps of earlier
            starts into its accountant.
        loader: The loader that `make_private` returned, with Poisson sampling.
        epsilon: The most that this site spends, over all starts and runs that use `ledger`.
        delta: The delta at which epsilon is computed.
        ledger: File that records the steps taken. Defaults to `privacy.json` in the worker's checkpoint folder, with
            copies in `~/.local/state/isles/privacy`. A given file and the default continue each other's count.
        share: What may leave the site without noise, and so outside the guarantee: any of `buffers`, `metrics` (with
            the loss) and `validation`.
        tokens_per_example: A step counts for this many tokens times the expected batch size. The `tokens` and `cursor`
            of `Learner.step` are ignored, since they depend on the data.

    Raises:
        UsageError: If Opacus is not installed.
        ConfigError: If an argument is invalid.
    """

    def __init__(
        self,
        engine: Any,
        loader: DataLoader[Any],
        *,
        epsilon: float,
        delta: float,
        ledger: Path | str | None = None,
        share: Collection[str] = (),
        tokens_per_example: int = 1,
    ) -> None:
        require("opacus", purpose="PrivacyBudget")
        _check_engine(engine, loader)
        self.engine, self.loader = engine, loader
        self.epsilon = _positive("epsilon", epsilon, below=math.inf)
        self.delta = _positive("delta", delta, below=1)
        self.ledger = None if ledger is None else Path(ledger)
        self.share = frozenset([share] if isinstance(share, str) else share)
        if not self.share.issubset(SHAREABLE):
            raise ConfigError(f"share = {share!r:.80} is invalid. Use any of {', '.join(SHAREABLE)}.")
        self.tokens_per_example = _count("tokens_per_example", tokens_per_example)
        self.stream: BatchStream | None = None
        """Internal. Set while a learner with this budget is in a run."""

    def batches(self, max_physical_batch_size: int | None = None) -> Iterator[Any]:
        """Yield Poisson samples of the loader, over any number of epochs, until `Learner.budget_reached`.

        Call `backward()`, `optimizer.step()` and `Learner.step` for each batch, even an empty one. If you leave the
        loop before you have trained on a batch, the next call begins with that batch.

        Args:
            max_physical_batch_size: Yield each sample in parts of at most this many examples, as Opacus's
                `BatchMemoryManager` does. The optimizer takes one noisy step after the last part.

        Raises:
            UsageError: If a batch is skipped, or the worker is not in a run.
            ConfigError: If the argument is invalid.
        """
        if max_physical_batch_size is not None:
            _count("max_physical_batch_size", max_physical_batch_size)
        if self.stream is None:
            raise UsageError("privacy.batches() needs a started Learner. Iterate inside `with Learner(...)`.")
        yield from self.stream.iterate(max_physical_batch_size)

    @property
    def epsilon_spent(self) -> float:
        """The epsilon of all steps so far. It includes earlier starts once the worker has started. Slow to compute."""
        return epsilon_of(self.engine.accountant, self.engine.accountant.history, self.delta)


def _positive(argument: str, value: object, *, below: float) -> float:
    if not isinstance(value, Real) or not 0 < float(value) < below:
        raise ConfigError(f"{argument} = {value!r:.80} is invalid. Use a number above 0 and below {below:g}.")
    return float(value)


def _count(argument: str, value: int) -> int:
    if type(value) is not int or value < 1:
        raise ConfigError(f"{argument} = {value!r:.80} is invalid. Use a positive whole number.")
    return value


def _check_engine(engine: Any, loader: DataLoader[Any]) -> None:
    if not isinstance(engine, PrivacyEngine):
        raise ConfigError(f"engine = {engine!r:.80} is invalid. Pass the PrivacyEngine that made the model private.")
    if type(engine) is not PrivacyEngine:
        raise ConfigError(
            f"A privacy budget does not support {type(engine).__name__}, since it cannot check how a subclass clips "
            "and adds noise. Use PrivacyEngine itself."
        )
    if (kind := engine.accountant.mechanism()) not in ACCOUNTANTS:
        raise ConfigError(f"The accountant {kind} may underestimate epsilon. Use {' or '.join(ACCOUNTANTS)}.")
    if type(getattr(loader, "batch_sampler", None)) is not UniformWithReplacementSampler:
        raise ConfigError(
            "The loader does not use Poisson sampling in a single process, which the accountant assumes. Pass the "
            "loader that make_private returned, and leave poisson_sampling=True."
        )
    if getattr(loader.collate_fn, "rand_on_empty", False):
        raise ConfigError("rand_on_empty=True trains on rows that the accountant does not know of. Leave it False.")
    if num_repeats := count_repeats(loader.dataset):
        raise ConfigError(
            f"{num_repeats} rows of the data set repeat other rows, so their epsilon would be far above the reported "
            "one. List each row once. For rare classes, give the loss fixed class weights."
        )


def _check_mode(model: nn.Module) -> None:
    supported = (
        grad_sample.GradSampleModule,
        grad_sample.GradSampleModuleExpandedWeights,
        grad_sample.GradSampleModuleFastGradientClipping,
    )
    for module in model.modules():
        if isinstance(module, grad_sample.AbstractGradSampleModule) and type(module) not in supported:
            raise ConfigError(
                f"A privacy budget does not support {type(module).__name__}. Use the grad_sample_mode hooks, "
                "functorch, ew or ghost."
            )


def private_optimizer(model: nn.Module, optimizers: Sequence[Optimizer]) -> Any:
    """Return the only optimizer. Raises ConfigError unless it trains the whole model with noise, on one device."""
    optimizer: Any = optimizers[0]
    if len(optimizers) > 1 or type(optimizer) not in (
        DPOptimizer,
        DPOptimizerFastGradientClipping,
        DPPerLayerOptimizer,
    ):
        kinds = " and ".join(type(given).__name__ for given in optimizers)
        raise ConfigError(
            f"A privacy budget does not support {kinds}. Pass only the optimizer that make_private returned, with flat "
            "or per-layer clipping, in a single process."
        )
    _check_mode(model)
    if optimizer.step_hook is None:
        raise ConfigError("The optimizer has no accountant. Pass the one that make_private returned.")
    trained = set(map(id, optimizer.params))
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and id(parameter) not in trained:
            raise ConfigError(
                f"Parameter {name!r} is trainable, but gets no noise from Opacus. Freeze it, or add it to the "
                "optimizer before make_private, even if it is a local tensor."
            )
    if len(devices := {str(parameter.device) for parameter in optimizer.params}) > 1:
        raise ConfigError(f"The model is on {' and '.join(sorted(devices))}. With a privacy budget, use one device.")
    return optimizer
