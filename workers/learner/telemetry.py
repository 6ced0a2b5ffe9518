"""Collect the metrics of `Learner.step` for the heartbeat, without waiting for the device and without raising.

each rank:   step -> MetricWindow, sums on the device -> once a second, a copy that a later step picks up
the leader:  Reporter, the mean over ranks -> LearnerReport -> the communication thread
"""

import math
import socket
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from isles.proto.errors import printable
from isles.proto.messages import (
    HOST_MAX,
    LEARNING_RATE_METRIC,
    LOSS_METRIC,
    METRIC_NAME_MAX,
    METRIC_VALUE_MAX,
    METRICS_MAX,
    LearnerReport,
)
from isles.proto.observability.logs import Logger
from isles.proto.rules.automatic import SCALE_METRIC
from isles.workers.learner.devices.fork_safety import keep_after_fork
from isles.workers.learner.sync.events import Reading
from isles.workers.learner.tensors.dtensors import is_dtensor, local

WINDOW_SECONDS: Final = 1.0
"""Shortest time over which metrics are averaged: one default heartbeat."""
ASYNC_DEVICES: Final = frozenset({"cuda", "xpu"})
"""Device types with pinned host memory and stream events."""
BLOCKING_STEPS: Final = 16
"""Fewest steps between reads on other accelerators, where a read waits for the device."""
BLOCKED_SECONDS: Final = 30.0
"""Time constant of the blocked fraction."""
PROBLEMS_MAX: Final = 8
"""Dropped metrics that are logged. A name that contains the step number would otherwise flood the log."""
STANDARD_METRICS: Final = (LOSS_METRIC, LEARNING_RATE_METRIC)


class MetricWindow:
    """Averages one rank's metrics over short windows. Use it only on the training thread."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._names = set(STANDARD_METRICS)
        self._sums: dict[str, Tensor | float] = {}
        self._counts: Counter[str] = Counter()
        self._problems: list[str] = []
        self._num_steps = 0
        self._steps_min = 1
        self._due_at = -math.inf
        self._copy: HostCopy | None = None
        self._rate_scale: float | None = None

    def note_rate_scale(self, factor: float) -> None:
        """Report the factor of step scaling from the first time that it is above 1."""
        if factor > 1 or self._rate_scale is not None:
            self._rate_scale = factor

    def add(self, metrics: object, now: float) -> Reading | None:
        """Record one step. Return a finished window's reading once it has reached the host."""
        self._num_steps += 1
        if metrics is not None:
            self._add_all(metrics)
        if self._copy is None and now < self._due_at:
            return None
        reading = self._take()
        if self._copy is None and now >= self._due_at and self._num_steps >= self._steps_min:
            self._due_at = now + WINDOW_SECONDS
            self._close()
        return reading or self._take()

    def finish(self) -> Reading | None:
        """Return what has not been read yet, waiting for the device. Call it when training pauses or ends."""
        means = self._copy.means() if self._copy else {}
        if self._num_steps:
            means |= self._close().means()
        self._copy = None
        return (means, self._problems) if means else None

    def _take(self) -> Reading | None:
        if self._copy is None or not self._copy.is_done():
            return None
        copy, self._copy = self._copy, None
        return copy.means(), self._problems

    def _close(self) -> HostCopy:
        rate = next((group.get("lr") for group in self._optimizer.param_groups), None)
        if rate is not None and LEARNING_RATE_METRIC not in self._sums:
            self._add_one(LEARNING_RATE_METRIC, rate)
        if self._rate_scale is not None and len(self._sums) < METRICS_MAX:
            self._sums[SCALE_METRIC], self._counts[SCALE_METRIC] = self._rate_scale, 1
        self._copy = HostCopy(self._sums, self._counts)
        self._sums, self._counts, self._num_steps = {}, Counter(), 0
        self._steps_min = BLOCKING_STEPS if self._copy.has_blocked else 1
        return self._copy

    def _add_all(self, metrics: object) -> None:
        if not isinstance(metrics, Mapping):
            self._drop(f"Ignored metrics of type {type(metrics).__name__}. Pass a dict, such as {{'loss': loss}}.")
            return
        for name, value in metrics.items():
            if value is not None and (name in self._names or self._admit(name)):
                self._add_one(name, value)

    def _admit(self, name: object) -> bool:
        if len(self._names) >= METRICS_MAX:
            self._drop(f"Dropped metrics after the first {METRICS_MAX - len(STANDARD_METRICS)} names. Report fewer.")
            return False
        if problem := _name_problem(name):
            self._drop(problem)
        return not problem

    def _add_one(self, name: str, value: object) -> None:
        try:
            # Never in place: the sum must not share memory with the caller's tensor.
            self._sums[name] = self._sums.get(name, 0.0) + _scalar(value)
        except Exception as error:  # noqa: BLE001 - a conversion runs the caller's code, and must not end training
            self._drop(_value_problem(name, error))
        else:
            self._names.add(name)
            self._counts[name] += 1

    def _drop(self, text: str) -> None:
        if len(self._problems) < PROBLEMS_MAX and text not in self._problems:
            self._problems.append(text)


def read_metrics(metrics: Mapping[str, object]) -> Reading:
    """Convert one set of metrics to floats, waiting for the device. Drop what `MetricWindow` would."""
    values: dict[str, float] = {}
    problems = []
    for name, value in metrics.items():
        if problem := _name_problem(name):
            problems.append(problem)
        elif len(values) >= METRICS_MAX:
            problems.append(f"Dropped metrics after the first {METRICS_MAX} names. Report fewer.")
        elif value is not None:
            try:
                values[name] = float(_scalar(value))
            except Exception as error:  # noqa: BLE001 - a conversion runs the caller's code, and must not end training
                problems.append(_value_problem(name, error))
    return values, problems[:PROBLEMS_MAX]


def _name_problem(name: object) -> str:
    if isinstance(name, str) and name.isprintable() and 0 < len(name.encode()) <= METRIC_NAME_MAX:
        return ""
    return f"Dropped the metric {name!a:.80}. Use printable text of 1 to {METRIC_NAME_MAX} bytes as a name."


def _value_problem(name: str, error: Exception) -> str:
    return f"Dropped the metric {name!r}: {error!a:.200}. Pass a real number or a one-element tensor."


def _scalar(value: Any) -> Tensor | float:
    """Return a float, or a detached float32 scalar for a value on an accelerator."""
    if isinstance(value, str | bytes):
        raise TypeError("it is text")
    if not isinstance(value, Tensor):
        try:
            return float(value.item() if hasattr(value, "item") else value)
        except OverflowError:
            return math.inf
    if is_dtensor(value) and not all(one.is_replicate() for one in value.placements):
        raise TypeError("a DTensor that is not replicated needs full_tensor()")
    if value.numel() != 1 or value.is_complex() or value.is_meta:
        raise TypeError(f"it has shape {tuple(value.shape)} and type {value.dtype} on {value.device}")
    tensor = local(value).detach()
    return float(tensor) if tensor.is_cpu else tensor.reshape(()).float()


class HostCopy:
    """Values on their way to the host, with one transfer per device.

    Drop it on the training thread: freeing its events and pinned memory on another would fail a CUDA graph's capture.
    """

    def __init__(self, values: Mapping[str, Tensor | float], counts: Mapping[str, int] | None = None) -> None:
        self._counts = counts or {}
        self._numbers = {name: value for name, value in values.items() if not isinstance(value, Tensor)}
        by_device: dict[torch.device, dict[str, Tensor]] = defaultdict(dict)
        for name, value in values.items():
            if isinstance(value, Tensor):
                by_device[value.device][name] = value.reshape(-1)
        self._copies: list[tuple[dict[str, int], Tensor]] = []
        self._events = []
        for device, tensors in by_device.items():
            is_async, sizes = device.type in ASYNC_DEVICES, {name: len(one) for name, one in tensors.items()}
            self._copies.append((sizes, torch.cat(list(tensors.values())).to("cpu", non_blocking=is_async)))
            if is_async:
                self._events.append(_record_event(device))
        keep_after_fork(self)
        self.has_blocked = len(self._events) < len(self._copies)
        self.is_late = bool(self._events)
        """Whether a read before the next step would wait for the device."""

    def is_done(self) -> bool:
        return all(event.query() for event in self._events)

    def tensors(self) -> dict[str, Tensor]:
        """Return the values that were tensors, flattened. Waits for the device unless `is_done`."""
        for event in self._events:
            if not event.query():
                event.synchronize()
        parts = (zip(sizes, torch.split(values, list(sizes.values())), strict=True) for sizes, values in self._copies)
        return dict(chain.from_iterable(parts))

    def means(self) -> dict[str, float]:
        """Return scalars, each divided by its count, if it has one. Waits as `tensors` does."""
        sums = self._numbers | {name: one.item() for name, one in self.tensors().items()}
        return {name: total / self._counts.get(name, 1) for name, total in sums.items()}


def _record_event(device: torch.device) -> Any:
    return torch.get_device_module(device).current_stream(device).record_event()


class Reporter:
    """Combines the ranks' readings into `report`, which is replaced as a whole, so that any thread may read it."""

    def __init__(self, model: nn.Module, learner: str, log: Logger, now: float) -> None:
        self._device = _describe_device(model)
        self._learner = learner
        self._log = log
        self._values: dict[str, dict[int, float]] = {name: {} for name in STANDARD_METRICS}
        """Metric -> rank -> latest mean."""
        self._logged: set[str] = set()
        self._num_ranks = 1
        self._updated_at = now
        self._recent_blocked = self._recent_seconds = 0.0
        self.report = LearnerReport(device=self._device, host=printable(socket.gethostname())[:HOST_MAX])

    def update(self, readings: Sequence[Reading | None], blocked_seconds: float, now: float) -> None:
        """Take new readings, in rank order. A metric keeps its value until it is reported again."""
        self._num_ranks = max(self._num_ranks, len(readings))
        for rank, reading in enumerate(readings):
            means, problems = reading or ({}, [])
            for name, value in means.items():
                if name in self._values or len(self._values) < METRICS_MAX:
                    self._values.setdefault(name, {})[rank] = value
            for text in problems:
                if text not in self._logged:
                    self._logged.add(text)
                    self._log.warning("metric.dropped", learner=self._learner, text=text)
        means = {name: sum(ranks.values()) / len(ranks) for name, ranks in self._values.items() if ranks}
        self.report = LearnerReport(
            host=self.report.host,
            device=self._device if self._num_ranks == 1 else f"{self._num_ranks} x {self._device}",
            blocked_seconds=max(0.0, blocked_seconds),
            blocked_fraction=self._blocked_fraction(blocked_seconds, now),
            metrics={name: mean if abs(mean) <= METRIC_VALUE_MAX else None for name, mean in means.items()},
        )

    def _blocked_fraction(self, blocked_seconds: float, now: float) -> float:
        seconds, self._updated_at = max(0.0, now - self._updated_at), now
        decay = math.exp(-seconds / BLOCKED_SECONDS)
        self._recent_seconds = decay * self._recent_seconds + seconds
        self._recent_blocked = decay * self._recent_blocked + max(0.0, blocked_seconds - self.report.blocked_seconds)
        return min(1.0, self._recent_blocked / self._recent_seconds) if self._recent_seconds else 0.0


def _describe_device(model: nn.Module) -> str:
    """Name the device of the parameters, such as `NVIDIA H100` or `cpu`."""
    device = next((one.device for one in model.parameters() if not one.is_cpu), torch.device("cpu"))
    if device.type not in ASYNC_DEVICES:  # the others have no get_device_name
        return device.type
    return str(torch.get_device_module(device).get_device_name(device))[:100]
