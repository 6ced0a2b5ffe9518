"""Cases of the convergence benchmark: each row's settings and reference row.

A case overrides only the settings under study; the rest come from the defaults or its preset. Cases with identical
settings are measured once, even across groups.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import product
from types import MappingProxyType
from typing import Any, Final

from isles.proto.run.record import SyncSettings

INTERVAL_STEPS: Final = 24
"""H of every row. It is small because the runs are short."""
TASK: Final[Mapping[str, int | float]] = MappingProxyType(
    {
        "layers": 2,
        "width": 64,
        "heads": 2,
        "context": 64,
        "batch_size": 4,
        "learning_rate": 3e-3,
        "validation_windows": 512,
    }
)
"""The built-in GPT with 131,072 parameters."""
SHORT_TASK: Final[Mapping[str, int | float]] = MappingProxyType(
    {"layers": 1, "width": 32, "heads": 2, "context": 32, "batch_size": 2, "validation_windows": 16}
)
EVEN: Final = 0.18
"""Spread of step times unless a row says otherwise: from 0.91 to 1.09 of the average."""
WIDE: Final = 1.2
"""Step times from 0.4 to 1.6 of the average."""
OUTAGE: Final = (0.3, 0.6)
"""Start and end of a learner's outage, as fractions of the run."""


@dataclass(frozen=True)
class Size:
    """Problem size shared by all cases. Results of different sizes are never compared."""

    num_learners: int = 8
    num_steps: int = 240
    """Inner steps of an average learner."""
    task: Mapping[str, int | float] = field(default_factory=lambda: dict(TASK))

    def to_dict(self) -> dict[str, Any]:
        return {"num_learners": self.num_learners, "num_steps": self.num_steps, "task": dict(self.task)}


SHORT: Final = Size(num_learners=2, num_steps=40, task=dict(SHORT_TASK))


@dataclass(frozen=True)
class Case:
    """One row."""

    group: str
    name: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    """Overrides of the sync settings."""
    reference: str = ""
    """Row of the same group that its loss is compared with."""
    spread: float = EVEN
    outage: tuple[float, float] | None = None

    def sync(self, overrides: Mapping[str, Any]) -> SyncSettings:
        """Return the row's settings, with `overrides` applied last."""
        return SyncSettings.model_validate({"interval_steps": INTERVAL_STEPS, **FP32, **self.settings, **overrides})

    def key(self, overrides: Mapping[str, Any]) -> str:
        """Return a cache key. Cases with equal keys have equal results."""
        outage = "" if self.outage is None else f", outage {self.outage[0]:g}-{self.outage[1]:g}"
        return f"sync {self.sync(overrides).digest[:16]}, spread {self.spread:g}{outage}"


# --------------------------------------------------------------------------------------------------------------- codecs

FP32: Final = MappingProxyType({"codec_up": "fp32", "codec_down": "fp32"})
PAIRS: Final = (
    ("fp32", "fp32"),
    ("int4", "int4"),
    ("step1", "step1"),
    ("step1.5", "step1"),
    ("step1.5", "step1.5"),
    ("step2", "step1.5"),
    ("step2", "step2"),
    ("step2.5", "step1.5"),
    ("step2.5", "step2.5"),
)
UP: Final = ("bf16", "int8", "int4", "step0.5", "step1", "step1.5", "step2", "step2.5")
DOWN: Final = ("int4", "step1", "step1.5", "step2", "step2.5")
RULES: Final = ("rda", "mean")


def codec_pairs() -> Iterator[Case]:
    """Yield pairs of uplink and downlink codecs, under both merge rules."""
    for rule, (up, down) in product(RULES, PAIRS):
        settings = {"codec_up": up, "codec_down": down, "merge_rule": rule}
        yield Case("codecs", f"{up}/{down}, {rule}", settings, reference=f"fp32/fp32, {rule}")


def single_codecs() -> Iterator[Case]:
    """Yield cases that change the codec in one direction only."""
    for group, setting, names in (("up", "codec_up", UP), ("down", "codec_down", DOWN)):
        for name in ("fp32", *names):
            yield Case(group, f"{name} {group}", {setting: name, "merge_rule": "rda"}, reference=f"fp32 {group}")


# -------------------------------------------------------------------------------------------------------------- methods

DECOUPLED: Final = "decoupled"
NO_WAITING: Final = MappingProxyType({"grace_max_seconds": 0.0, "sync_requests": False})


def apply_rules() -> Iterator[Case]:
    """Yield a case for each apply rule."""
    for rule in ("rebase", "overwrite", "blend", "hybrid"):
        yield Case("apply", rule, {"apply_rule": rule}, reference="rebase")


def faults() -> Iterator[Case]:
    """Yield cases with unequal speeds, learner failures and single-participant rounds."""
    group = "faults"
    for rule in RULES:
        settings: dict[str, Any] = {"merge_rule": rule}
        reference = f"{DECOUPLED}, {rule}"
        yield Case(group, reference, settings)
        yield Case(group, f"unequal speeds, {rule}", settings, reference, spread=WIDE)
        yield Case(group, f"one dies and returns, {rule}", settings, reference, outage=OUTAGE)
        yield Case(group, f"no waiting, {rule}", {**settings, **NO_WAITING}, reference)
        whole = {**settings, **NO_WAITING, "has_fractional_steps": False}
        yield Case(group, f"no waiting, whole steps, {rule}", whole, reference)


def merging() -> Iterator[Case]:
    """Yield cases for merge rules, presets and dynamic steps."""
    group = "merging"
    short = {"grace_max_seconds": 1.5}
    rows: dict[str, dict[str, Any]] = {
        DECOUPLED: {"merge_rule": "mean"},
        "decoupled, rda": {"merge_rule": "rda"},
        "short grace": {**short, "merge_rule": "mean"},
        "short grace, rda": {**short, "merge_rule": "rda"},
        "diloco": {"preset": "diloco"},
        "streaming": {"preset": "streaming"},
        "streaming, exact accounting": {"preset": "streaming", "accounting": "exact"},
        "local-sgd": {"preset": "local-sgd"},
        "async": {"preset": "async"},
        "async, staleness 0.5": {"preset": "async", "staleness_exponent": 0.5},
        "async, momentum 0.5": {"preset": "async", "outer_momentum": 0.5},
        "async, whole steps": {"preset": "async", "has_fractional_steps": False},
    }
    for name, settings in rows.items():
        yield Case(group, name, settings, reference=DECOUPLED)
    dynamic = {"preset": "local-sgd", "has_dynamic_interval": True}
    wide: dict[str, dict[str, Any]] = {
        "wide": {"preset": "local-sgd"},
        "wide, dynamic": dynamic,
        "wide, no sync requests": {"preset": "local-sgd", "sync_requests": False},
        "wide, no sync requests, dynamic": {**dynamic, "sync_requests": False},
    }
    for name, settings in wide.items():
        yield Case(group, name, settings, reference="wide", spread=WIDE)


CASES: Final = (*codec_pairs(), *single_codecs(), *apply_rules(), *faults(), *merging())


def chosen(only: list[str], *, is_short: bool) -> list[Case]:
    """Select cases by group or name substring, together with their references.

    If `only` is empty, select all cases, or two per group if `is_short`.
    """
    if not only:
        groups = dict.fromkeys(case.group for case in CASES)
        firsts = [[case for case in CASES if case.group == group][:2] for group in groups]
        return [case for cases in firsts for case in cases] if is_short else list(CASES)
    wanted = [case for case in CASES if any(text == case.group or text in case.name for text in only)]
    references = {(case.group, case.reference) for case in wanted}
    return [case for case in CASES if case in wanted or (case.group, case.name) in references]
