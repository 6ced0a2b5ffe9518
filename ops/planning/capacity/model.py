"""Analytical model of a run's bandwidth, memory, disk use and cost. No I/O.

A learner sends each fragment once every H inner steps and receives every version, so in each direction

    bits per second = parameters * bits per value / (H * step time)

The broker's host carries this for every learner. Data-parallel training all-reduces the gradients in each step: in a
ring of n sites, each link carries 2 (n - 1) / n times the gradient size within the fraction of the step that is
available for communication.

Bits per value were measured by passing Gaussian values of one scale through each codec and zstd, including headers and
scales. Real deltas are similar: a demo with `int4` used 3.53 bits per value up and 3.54 down. Values whose scale varies
within a block need fewer. To use a run's own figures from `isles status`, pass `--bits-up` and `--bits-down` to `isles
plan`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from isles.ops.planning.capacity.settings import PUBLISHED_BITS, Direction, PlanSettings
from isles.proto.codec_names import step_hundredths

MEASURED_BITS: Final[dict[str, float]] = {"fp32": 27.1, "bf16": 11.0, "int8": 7.67, "int4": 3.55}
"""Codec -> bits per value."""

STEP_BITS: Final[tuple[tuple[int, float], ...]] = (
    (50, 3.07), (75, 2.46), (100, 2.04), (125, 1.65), (150, 1.35), (175, 1.11), (200, 0.86), (225, 0.60), (250, 0.42),
)  # fmt: skip
"""Pairs of 100 S and the bits per value of `step<S>`, interpolated linearly."""


def bits_of(codec: str) -> float:
    """Return the bits per value of a valid codec."""
    hundredths = step_hundredths(codec)
    if hundredths is None:
        return MEASURED_BITS[codec]
    for (low, more), (high, fewer) in pairwise(STEP_BITS):
        if hundredths <= high:
            return more + (fewer - more) * (hundredths - low) / (high - low)
    return STEP_BITS[-1][1]


GIGA = 1e9
DAY_SECONDS = 86_400.0
STATE_BYTES_PER_VALUE = 12
"""Parameters, momentum and downlink residual, 4 bytes each."""
VALUE_BYTES = 4
FETCH_BYTES_MAX = 256 << 20
"""Memory for a learner's downloads, or for the payloads that an outer is screening."""
MERGE_BYTES_PER_VALUE = 30
"""The outer's working memory during a merge, per value of the largest fragment."""
BROKER_BYTES = 100 << 20
"""Broker memory, which does not depend on the model."""
CHECKPOINTS = 2
"""Checkpoints stored per fragment at a time: the latest and the one being written."""
MERGE_RECORD_BYTES = 1800
MERGE_RECORD_BYTES_PER_SITE = 300
"""Permanent size in the broker's index per version, and per contribution to it."""
CPU_SECONDS_PER_VALUE_MERGED = 0.14 / 41.7e6
CPU_SECONDS_PER_VALUE_STEPPED = 4.4 / 41.7e6
"""Outer CPU time per value of a contribution and of a version, measured on two slow cores."""


@dataclass(frozen=True, slots=True)
class Load:
    """The traffic on one link in one direction."""

    link: str
    direction: Direction
    gbit: float
    """Mean rate in Gbit/s."""
    capacity_gbit: float
    num_links: int
    """Number of identical links."""
    is_paid: bool
    """Whether the traffic leaves a site and incurs egress fees."""

    @property
    def utilisation(self) -> float:
        """Fraction of the link's capacity in use. Above 1 means overloaded."""
        return self.gbit / self.capacity_gbit

    def gigabytes(self, days: float) -> float:
        """Return the total traffic on all these links over `days`, in units of 10^9 bytes."""
        return self.gbit / 8 * DAY_SECONDS * days * self.num_links


@dataclass(frozen=True, slots=True)
class Process:
    """The resources that one process needs in addition to the model and inner optimizer."""

    name: str
    count: int
    memory_bytes: float
    disk_bytes: float
    reason: str


@dataclass(frozen=True, slots=True)
class Requirements:
    """The sync settings and CPU capacity that a planned run requires."""

    interval_steps: int
    """The smallest H that keeps every link within the target utilisation."""
    num_fragments: int | None
    """The smallest P at which a fragment syncs within tau steps. None if the round trip alone takes longer."""
    fragment_seconds: float
    """Upload, download and round-trip time of one fragment, in seconds."""
    budget_seconds: float
    """tau steps, in seconds."""
    outer_cores: float
    """Outer CPU seconds per second, on the slow machine used for the measurement."""


def decoupled_gbit(parameters: float, bits: float, interval_steps: int, step_seconds: float) -> float:
    """Return one learner's mean traffic in one direction, in Gbit/s."""
    return parameters * bits / (interval_steps * step_seconds) / GIGA


def data_parallel_gbit(settings: PlanSettings) -> float:
    """Return the per-link rate during a ring all-reduce over all sites, in Gbit/s, or 0 for one site."""
    rounds = 2 * (settings.sites - 1) / settings.sites
    return (
        settings.parameters * settings.gradient_bits * rounds / (settings.reduce_share * settings.step_seconds) / GIGA
    )


def published_gbit(settings: PlanSettings) -> float:
    """Return the published method's rate (about 4 bits per value) for this model, H and step time, in Gbit/s."""
    return decoupled_gbit(settings.parameters, PUBLISHED_BITS, settings.interval_steps, settings.step_seconds)


def value_bits(settings: PlanSettings) -> tuple[float, float]:
    """Return the uplink and downlink bits per value, preferring overrides to measured values."""
    up = settings.bits_up or bits_of(settings.codec_up)
    down = settings.bits_down or bits_of(settings.codec_down)
    return up, down


def loads(settings: PlanSettings) -> list[Load]:
    """Return the load of an isles run per link and direction: sites first, then the broker's host."""
    up, down = (
        decoupled_gbit(settings.parameters, bits, settings.interval_steps, settings.step_seconds)
        for bits in value_bits(settings)
    )
    count = settings.sites
    return [
        Load("each site", "up", up, settings.up_gbit, count, is_paid=True),
        Load("each site", "down", down, settings.down_gbit, count, is_paid=False),
        Load("the broker", "in", count * up, settings.broker_gbit, 1, is_paid=False),
        Load("the broker", "out", count * down, settings.broker_gbit, 1, is_paid=True),
    ]


def baseline_loads(settings: PlanSettings) -> list[Load]:
    """Return the per-site loads of the baseline methods for the same model."""
    capacity = min(settings.up_gbit, settings.down_gbit)
    reduced = settings.reduce_share * data_parallel_gbit(settings)  # on average over the step
    return [
        Load("data parallel", "ring", data_parallel_gbit(settings), capacity, settings.sites, is_paid=True),
        Load("data parallel, mean", "ring", reduced, capacity, settings.sites, is_paid=True),
        Load("decoupled, as published", "up", published_gbit(settings), settings.up_gbit, settings.sites, is_paid=True),
    ]


def egress_dollars(found: list[Load], settings: PlanSettings) -> float:
    """Return the egress cost of the whole run."""
    paid = sum(load.gigabytes(settings.days) for load in found if load.is_paid)
    return paid * settings.egress_dollars_per_gb


def needs(settings: PlanSettings) -> Requirements:
    """Compute the H and P that meet the targets, the fragment sync time and the outer's CPU load."""
    fullest = max(load.utilisation for load in loads(settings))
    interval = math.ceil(settings.interval_steps * fullest / settings.utilisation_max - 1e-9)
    budget = settings.overlap_steps * settings.step_seconds
    whole = fragment_seconds(settings, 1) - settings.round_trip_seconds
    free = budget - settings.round_trip_seconds
    values = settings.parameters / settings.num_fragments
    merging = values * (settings.sites * CPU_SECONDS_PER_VALUE_MERGED + CPU_SECONDS_PER_VALUE_STEPPED)
    return Requirements(
        interval_steps=max(1, interval),
        num_fragments=max(1, math.ceil(whole / free - 1e-9)) if free > 0 else None,
        fragment_seconds=fragment_seconds(settings, settings.num_fragments),
        budget_seconds=budget,
        outer_cores=merging * settings.num_fragments / (settings.interval_steps * settings.step_seconds),
    )


def fragment_seconds(settings: PlanSettings, num_fragments: int) -> float:
    """Return the time from submitting a fragment to receiving its new version, excluding the merge.

    All sites transfer at the same time, so the broker's link may be the bottleneck.
    """
    up, down = value_bits(settings)
    values = settings.parameters / num_fragments / GIGA
    sent = values * up * max(1 / settings.up_gbit, settings.sites / settings.broker_gbit)
    received = values * down * max(1 / settings.down_gbit, settings.sites / settings.broker_gbit)
    return sent + received + settings.round_trip_seconds


def merge_record_bytes(settings: PlanSettings) -> float:
    """Return the index size of the run's merge records, assuming that every site joins every round."""
    versions = settings.num_fragments * settings.days * DAY_SECONDS / (settings.interval_steps * settings.step_seconds)
    return versions * (MERGE_RECORD_BYTES + settings.sites * MERGE_RECORD_BYTES_PER_SITE)


def processes(settings: PlanSettings) -> list[Process]:
    """Return upper bounds on memory and disk use for each process type."""
    parameters, fragment = settings.parameters, settings.parameters / settings.num_fragments
    up, down = value_bits(settings)
    state = STATE_BYTES_PER_VALUE * parameters
    cached = min(state, settings.state_cache_bytes)
    merging = MERGE_BYTES_PER_VALUE * fragment
    per_version = fragment * (settings.sites * up + down) / 8
    kept = per_version * settings.checkpoint_versions
    since = min(kept, max(settings.checkpoint_bytes, STATE_BYTES_PER_VALUE * fragment) + per_version)
    payloads = VALUE_BYTES * parameters + CHECKPOINTS * state + settings.num_fragments * since
    store = payloads + merge_record_bytes(settings)
    anchors = VALUE_BYTES * parameters * (1 if settings.apply_rule == "rebase" else 2)
    payload = up / 8 * parameters
    return [
        Process("broker", 1, BROKER_BYTES, store, "version 0, checkpoints, later payloads, all merge records"),
        Process(
            "outer", 1, cached + settings.payload_cache_bytes + FETCH_BYTES_MAX + merging, state - cached,
            "states, pending payloads, 30 bytes per value of a fragment; on disk: spilled states",
        ),
        Process(
            "learner", settings.sites, anchors + payload + FETCH_BYTES_MAX, state,
            "anchors, encoded payloads, downloads (excluding model and optimizer); on disk: checkpoint",
        ),
    ]  # fmt: skip
