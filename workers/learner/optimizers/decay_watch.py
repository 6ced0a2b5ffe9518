"""Make the outer step apply the inner optimizers' weight decay once, although it lengthens the deltas.

Where each step takes a known share of every value, that share is counted and reported, and the outer keeps it out of
its step. A report that is too large for some values makes those grow without end.

Any other decay is therefore thinned. The outer lengthens every delta about G times, so only one step in G decays.
Unlike a smaller `weight_decay`, that changes nothing about those steps: 16-bit weights round their decay as on one
machine, and a compiled update meets just two values. The steps of a CUDA graph can be counted, but not thinned.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from numbers import Real
from typing import Any, Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from isles.proto.errors import ScriptError
from isles.proto.run.manifest import Manifest
from isles.workers.learner.optimizers.adapter import (
    Adapter,
    Group,
    Subscriber,
    has_hooks,
    is_wrapper,
    nested_optimizers,
    parameters_of,
)
from isles.workers.learner.optimizers.replays import is_capturing
from isles.workers.learner.optimizers.step_scaling import DECLARED_KEYS
from isles.workers.learner.sync.decay import StepDecay, tensor_slot
from isles.workers.learner.telemetry import HostCopy

DECOUPLED: Final = ("torch.optim._adafactor", "torch.optim._muon", "isles.workers.trainer.optim.muon")
"""Modules whose step multiplies the weights by 1 - rate x decay."""
ADAPTIVE: Final = tuple(
    f"torch.optim.{name}" for name in ("adadelta", "adagrad", "adam", "adamax", "nadam", "radam", "rmsprop")
)
"""Modules whose step does so with `decoupled_weight_decay`, as AdamW's. Otherwise the decay is a term of the loss."""
EXACT_DTYPES: Final = ("float32", "float64")
"""In other types, rounding takes the decay from large weights and from those with small updates, but not from all."""
ROUNDED_MARGIN: Final = 1.5
"""Their decay is thinned by this further factor, since a loss suffers more from too much of it: rounding holds large
weights such as a norm's, which would make up for it. Chosen on one run of a residual MLP in bfloat16.
"""
NEGLIGIBLE: Final = 1e-6
"""The share of the decay that stands for none. At exactly 0, some optimizers change their rule, as LAMB does."""
CHECK_STEPS: Final = 64
"""Steps between two looks for an optimizer whose steps pass the hooks by."""
HARMFUL_DECAY: Final = 0.1
"""Sum of rate x decay over one worker's steps, above which a multiplied decay costs loss.

A tiny GPT lost 0.5 % at 0.07, and 1.8 % at 0.2.
"""

PLAIN_MEAN: Final = 'begin a new run with sync=SyncSettings(merge_rule="mean", outer_learning_rate=1, outer_momentum=0)'

Step = tuple[Any, list[tuple[Group, Any, Any, list[Tensor]]]]
"""The flag with which a GradScaler makes a fused kernel skip a step, and each group with its rate, its decay and its
tensors that had a gradient.
"""


def decay_factor(optimizer: Optimizer, group: Group) -> float | None:
    """Return the share of the weights that a step takes, over rate x decay, or None if the rule is unknown.

    A subclass's own `step` may do anything. A term of the loss gives 0: the outer lengthens it with the other terms.
    """
    module = getattr(type(optimizer), "step", optimizer).__module__
    if module == "torch.optim.sgd":
        momentum = float(group["momentum"])
        return (1 - float(group["dampening"])) / (1 - momentum) if 0 < momentum < 1 else 1.0
    if module in ADAPTIVE:
        return float(group.get("decoupled_weight_decay", False))
    return 1.0 if module in DECOUPLED else None


class _Watched:
    """One optimizer, its steps that are not counted yet, and the thinning of its next ones."""

    def __init__(self, optimizer: Optimizer, slots: Mapping[int, Sequence[int]]) -> None:
        self.optimizer = optimizer
        self.steps: list[Step] = []
        self.is_reported = self.is_thinned = False
        self.has_stepped = False
        """Since the last look for unseen steps."""
        self.is_replayed = self.is_judged = False
        """Whether a CUDA graph has taken a step, and whether `DecayWatch` has accepted that without a report."""
        self._captured = self._settings()
        """The rates and decays at the capture. A replay reads the tensors among them again, but not the floats."""
        self._first_rate = max((_as_float(rate) for _, rate, _ in self._captured), default=0.0)
        self._slots = slots
        self._others = set(map(id, parameters_of(*nested_optimizers([optimizer])[1:])))
        """The tensors of the optimizers that this one wraps."""
        self._is_in_step = False
        self._owed = 1.0
        """Steps with a decay that are due."""
        self._resting: list[int] = []
        """The groups without a decay in the next step, by index: `load_state_dict` replaces them."""
        self._only: set[int] | None = None
        self.hooks = Subscriber(self._before_step, self._after_step, self._after_replay).follow([optimizer])

    @property
    def decays(self) -> bool:
        return any(map(self.is_lengthened, self.optimizer.param_groups))

    def is_lengthened(self, group: Group) -> bool:
        """Return whether this optimizer shrinks synchronised tensors of the group."""
        return (
            _has_decay(group)
            and decay_factor(self.optimizer, group) != 0
            and any(id(one) in self._slots for one in group["params"])
            and (not self._others or self._others.isdisjoint(map(id, group["params"])))
        )

    def unseen_share(self) -> float:
        """Return the highest share that a step takes, if the steps run no hooks. It may wait for a GPU."""
        if self.has_stepped:
            return 0.0
        return max(
            (
                (decay_factor(self.optimizer, group) or 1) * float(group["lr"] * group["weight_decay"])
                for group in self.optimizer.param_groups
                if (group.get("capturable") or not has_hooks(self.optimizer))
                if self.is_lengthened(group) and group.get("lr")
            ),
            default=0.0,
        )

    def peak_share(self) -> float:
        """Return the highest share that a step is known to take, even during a warm-up. It may wait for a GPU."""
        return max(
            (
                (decay_factor(self.optimizer, group) or 1) * float(decay) * _as_float(peak)
                for group, rate, decay in self._captured
                if self.is_lengthened(group)
                for peak in (rate, self._first_rate, *map(group.get, DECLARED_KEYS))
            ),
            default=0.0,
        )

    def start_thinning(self, callers: Sequence[Optimizer]) -> None:
        """Install the hook that leaves the decay out. `callers` are the optimizer and its wrappers, among others."""
        self.is_thinned = True
        self.hooks.enter_context(Subscriber(change=self._rest).follow([self.optimizer], callers))

    def plan(self, num_steps: int, lengthening: float, only: set[int] | None) -> None:
        """Count the steps since the last call, and decide whether those until the next one decay. All ranks agree.

        With `only`, it thins just the tensors with these IDs, and no compiled step: each set would need a graph.
        """
        self._only = only
        self._owed += num_steps / lengthening - (0 if self._owed < 1 else num_steps)
        if lengthening == 1:
            self._owed = 1.0
        groups = enumerate(self.optimizer.param_groups) if self._owed < 1 else ()
        self._resting = [at for at, group in groups if self.is_lengthened(group)]

    def _rest(self, adapter: Adapter) -> None:
        if (self._only is not None and torch.compiler.is_compiling()) or not self._resting or is_capturing():
            return  # a CUDA graph would keep this step's decay for ever
        for group in [group for at, group in enumerate(self.optimizer.param_groups) if at in self._resting]:
            if self._only is None or not self._only.isdisjoint(map(id, group["params"])):
                resting = group if self._only is None else adapter.split(group, self._only)
                adapter.override(resting, "weight_decay", NEGLIGIBLE * group["weight_decay"])

    def _before_step(self, *_: object) -> None:
        self._is_in_step = True

    def _after_step(self, optimizer: Optimizer) -> None:
        """Note the step, and no more: torch.compile may trace this."""
        if not self._is_in_step:  # a subclass's step may run the hooks again
            return
        self._is_in_step = False
        if is_capturing():
            self._captured = self._settings()
            return
        groups = [
            (group, group["lr"], group["weight_decay"], [one for one in group["params"] if one.grad is not None])
            for group in (optimizer.param_groups if self.is_reported else ())
            if _has_decay(group)
        ]
        step = [(getattr(optimizer, "found_inf", 0) if groups else 0, groups)]
        self.steps = step if torch.compiler.is_compiling() else self.steps + step

    def _after_replay(self) -> None:
        """Note the step. A graph's gradients may be hidden, but a report counts only for a tensor that has moved."""
        self.is_replayed = True
        groups = [
            (group, rate, decay, [one for one in group["params"] if one.requires_grad])
            for group, rate, decay in (self._captured if self.is_reported else ())
        ]
        self.steps.append((0, groups))

    def _settings(self) -> list[tuple[Group, Any, Any]]:
        return [(one, one.get("lr"), one["weight_decay"]) for one in self.optimizer.param_groups if _has_decay(one)]


class DecayWatch:
    """Counts or thins the decay of the optimizers' steps. Use it only on the training thread."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._slots: dict[int, list[int]] = {}
        """The ID of a synchronised parameter -> its `tensor_slot`, or those of its stripes."""
        self._watched: list[_Watched] = []
        self._late: tuple[list[tuple[Optimizer, Step]], HostCopy] | None = None
        """Steps that wait for numbers from a GPU."""
        self._lengthening = self._margin = 1.0
        self._still_slots: set[int] = set()
        self._still: set[int] = set()
        """The IDs of the parameters that have those slots."""
        self._num_steps = 0
        self._checked_progress: float | None = None
        self._unseen = 0.0
        """The sum of the shares that unseen steps took while the outer multiplied them."""

    def start(self, manifest: Manifest, parameters: Mapping[str, Tensor]) -> None:
        """Watch the synchronised parameters that this process holds."""
        count, dtypes = manifest.num_parameter_fragments, {one.name: one.dtype for one in manifest.tensors}
        slots = defaultdict[str, list[int]](list)
        for fragment in manifest.fragments[:count]:
            for index, name in enumerate(fragment.tensor_names):
                slots[name].append(tensor_slot(fragment.fragment_id, index, count))
        self._slots = {id(parameters[name]): own for name, own in slots.items() if name in parameters}
        is_exact = all(dtypes[name] in EXACT_DTYPES for name in slots)
        self._margin = 1.0 if is_exact else ROUNDED_MARGIN
        for optimizer in nested_optimizers(self._optimizers):
            groups = getattr(optimizer, "param_groups", None)
            if groups is None:
                continue
            watched = _Watched(optimizer, self._slots)
            if is_wrapper(optimizer) and not watched.decays:
                watched.hooks.close()
                continue
            watched.is_reported = is_exact and all(decay_factor(optimizer, group) is not None for group in groups)
            self._watched.append(watched)

    def close(self) -> None:
        """Remove the hooks. Idempotent."""
        self._late = None  # or the garbage collector might free its events on another thread
        if any(one.is_thinned for one in self._watched):
            torch.compiler.config.recompile_limit //= 2
        while self._watched:
            self._watched.pop().hooks.close()

    def follow(
        self,
        lengthening: float,
        progress: Callable[[], float],
        run_steps: Callable[[], float] = lambda: math.inf,
        *,
        unreported: Sequence[int] = (),
        has_copies: bool = False,
        may_refuse: bool = True,
    ) -> None:
        """Adopt the state of the run after a step. All ranks must get the same.

        Args:
            lengthening: The result of `decay_lengthening` for the newest version.
            progress: Returns the finished share of the run.
            run_steps: Returns the steps that one worker would need for the whole run, or 0 while that is unknown.
            unreported: The slots whose last delta had a still row, and so no report. Their decay is thinned instead.
            has_copies: Whether an optimizer keeps copies of the parameters. It may return to them, as Lookahead does.
            may_refuse: False for a run of an earlier release.

        Raises:
            ScriptError: If a decay can be neither reported nor thinned, and would be harmful.
        """
        self._lengthening = lengthening
        if (still := set(unreported)) != self._still_slots:
            self._still_slots = still
            self._still = {key for key, slots in self._slots.items() if not still.isdisjoint(slots)}
        for one in self._watched:
            one.is_reported &= not has_copies
            if one.is_replayed and may_refuse and not (one.is_reported or one.is_judged) and (total := run_steps()):
                _check_replayed(one, total)
        self._num_steps += 1
        if may_refuse and not self._num_steps % CHECK_STEPS:
            self._check_unseen(progress())

    def forget(self) -> None:
        """Leave the steps since the last `take` out of the next one."""
        for one in self._watched:
            one.steps = []

    def take(self) -> StepDecay:
        """Return the decay to report since the last call, and plan the next steps. Call it on all ranks.

        A step whose rate or flag is on a GPU counts one call later, when they have arrived. All ranks lag alike.
        """
        taken: defaultdict[int, float] = defaultdict(float)
        late, self._late = self._late, None
        if late is not None:
            self._count(late[0], late[1].means(), taken)
        steps = [(one.optimizer, step) for one in self._watched for step in self._take_steps(one)]
        numbers = [one for _, (flag, groups) in steps for one in (flag, *(n for group in groups for n in group[1:3]))]
        if far := {str(id(one)): one for one in numbers if _is_far(one)}:
            self._late = steps, HostCopy(far)
        else:
            self._count(steps, {}, taken)
        return taken

    def _take_steps(self, watched: _Watched) -> list[Step]:
        steps, watched.steps = watched.steps, []
        if not steps:
            return steps
        watched.has_stepped = True
        only = self._still if watched.is_reported else None
        if not watched.is_thinned and (only is None or only) and self._lengthening > 1 and watched.decays:
            if not any(one.is_thinned for one in self._watched):
                torch.compiler.config.recompile_limit *= 2  # a compiled update may need a graph for each decay
            watched.start_thinning(nested_optimizers(self._optimizers))
        if watched.is_thinned:
            watched.plan(len(steps), self._lengthening * self._margin if self._lengthening > 1 else 1, only)
        return steps

    def _count(
        self, steps: Sequence[tuple[Optimizer, Step]], arrived: Mapping[str, float], taken: defaultdict[int, float]
    ) -> None:
        def read(number: Any) -> float:
            return arrived[str(id(number))] if _is_far(number) else float(number)

        for optimizer, (is_skipped, groups) in steps:
            for group, rate, decay, tensors in () if is_skipped is not None and read(is_skipped) else groups:
                if 0 < (share := (decay_factor(optimizer, group) or 0) * read(rate) * read(decay)) < 1:
                    amount = -math.log1p(-share)
                    for tensor in tensors:
                        for slot in self._slots.get(id(tensor), ()):
                            taken[slot] += amount

    def _check_unseen(self, progress: float) -> None:
        """Estimate the whole run's unseen decay, as if the rate fell to 0 from now on."""
        before, self._checked_progress = self._checked_progress, progress
        shares = [one.unseen_share() if self._lengthening > 1 else 0.0 for one in self._watched]
        for one in self._watched:
            one.has_stepped = False
        if not (share := max(shares, default=0.0)):
            return
        self._unseen += CHECK_STEPS * share
        num_left = CHECK_STEPS * (1 - progress) / (progress - before) if before and progress > before else 0.0
        if (total := self._unseen + share * num_left / 2) > HARMFUL_DECAY:
            name = type(self._watched[shares.index(share)].optimizer).__name__
            raise ScriptError(
                f"The steps of {name} run no optimizer hooks, so the outer would multiply its weight decay by about "
                f"{self._lengthening:.1f}. Learning rate x weight decay x steps comes to about {total:.2g} in this "
                f"run, and above {HARMFUL_DECAY} that raises the loss. Call the step of a torch.optim.Optimizer, look "
                f"up a CUDA graph's replay method after the Learner has started, or {PLAIN_MEAN}."
            )


def _check_replayed(watched: _Watched, run_steps: float) -> None:
    """Refuse a graph whose weight decay would be harmful.

    The estimate assumes two workers and a rate that falls to 0, so that it does not depend on who has joined.
    """
    if (share := watched.peak_share()) and share * run_steps / 4 > HARMFUL_DECAY:
        raise ScriptError(
            f"A CUDA graph takes the steps of {type(watched.optimizer).__name__}. With 16-bit weights or an unknown "
            "update rule, the outer would then multiply the weight decay, and learning rate x weight decay = "
            f"{share:.2g} would raise the loss of this run. Call optimizer.step() outside the graph, use torch's AdamW "
            f"on float32 weights, pass weight_decay=0, or {PLAIN_MEAN}."
        )
    watched.is_judged = True


def _has_decay(group: Group) -> bool:
    return isinstance(decay := group.get("weight_decay"), Tensor) or (isinstance(decay, int | float) and decay > 0)


def _as_float(rate: object) -> float:
    """Return 0 for an optimizer that chooses its rate itself."""
    return float(rate) if isinstance(rate, Real | Tensor) else 0.0


def _is_far(number: object) -> bool:
    """Return whether reading a number would wait for a device."""
    return not isinstance(number, float) and isinstance(number, Tensor) and not number.is_cpu
