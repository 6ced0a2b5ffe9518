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

import math
from dataclasses import dataclass

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.core.rollback_points import NUM_POINTS, SPACE_SHARE
from isles.ops.planning.capacity.settings import DAY_SECONDS, PUBLISHED_BITS, Direction, PlanSettings
from isles.outer.rounds.load import CORES_PER_MERGE
from isles.proto.rules.sizing import (
    CHECKPOINT_VERSIONS_MIN,
    REPLAY_SECONDS_MIN,
    STATE_PARTS,
    VALUE_BYTES,
    bits_of,
    round_device_bytes,
)
from isles.proto.runtime.quantities import bytes_text

GIGA = 1e9
BROKER_BYTES = 100 << 20
"""Broker memory, which does not depend on the model."""
BROKER_GBIT = 3.5
"""The rate at which one broker stored payloads of 16 MiB over encrypted connections (benchmarks/broker.py)."""
LEARNER_CHECKPOINT_BYTES = {"fp32": 16, "bf16": 18}
"""Per parameter: exact values, anchors and two AdamW moments; for bf16 also live values and rounding residuals."""
MERGE_RECORD_BYTES = 1800
MERGE_RECORD_BYTES_PER_SITE = 300
"""Permanent size in the broker's index per version, and per contribution to it."""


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
    """Outer CPU seconds per second, for all outers together."""
    num_outers: int
    """The fewest outers that stay within the target utilisation. More than P cannot be used."""
    learner_cores: float
    broker_gbit: float
    """All payload traffic of the broker, in both directions."""
    state_cache_bytes: int
    """The `outer.state_cache_bytes` at which each outer keeps its share in memory."""
    device_bytes: int
    """Upper bound on a learner's extra GPU memory."""
    learner_checkpoint_bytes: int
    """A learner's checkpoint with AdamW, which is in host memory while it is written."""
    join_seconds: float
    """Time in which a late learner fetches the parameters and their later updates, halfway between two checkpoints."""
    restart_seconds: float
    """Time in which a killed outer's successor loads its checkpoints and replays, at the same point."""
    merge_seconds: float
    """Time in which the outers make one version of every fragment."""
    largest_fragment_seconds: float
    """`fragment_seconds` for the largest fragment, which no P shortens if it is one tensor."""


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


def outer_loads(settings: PlanSettings) -> list[Load]:
    """Return the traffic between the broker and all outers, which are assumed to be in its data centre."""
    _, update, contributions, _ = loads(settings)
    checkpoint = settings.size.store_bytes_min(settings.sync) - settings.size.snapshot_bytes
    checkpoints = 8 * checkpoint / GIGA / (versions_per_checkpoint(settings) * settings.interval_seconds)
    return [
        Load("all outers", "in", contributions.gbit, settings.broker_gbit, 1, is_paid=False),
        Load("all outers", "out", update.gbit + checkpoints, settings.broker_gbit, 1, is_paid=False),
    ]


def version_bytes(settings: PlanSettings) -> float:
    """Return the size of the contributions and updates of one version of every fragment."""
    up, down = value_bits(settings)
    return settings.parameters * (settings.sites * up + down) / 8


def versions_per_checkpoint(settings: PlanSettings) -> int:
    """Return the outer's checkpoint interval, which large payloads and, unless it is given, slow merges shorten."""
    trigger = max(settings.checkpoint_bytes * settings.num_fragments, settings.size.state_bytes)
    most = min(settings.checkpoint_versions, math.ceil(trigger / version_bytes(settings)))
    if "checkpoint_versions" in settings.model_fields_set:
        return most
    writing = _outer_seconds(settings, settings.rates.checkpoint)
    writing += _outer_transfer_seconds(settings, STATE_PARTS * settings.size.snapshot_bytes)
    worthwhile = math.ceil(max(writing, REPLAY_SECONDS_MIN / settings.outers) / merge_seconds(settings))
    return min(most, max(CHECKPOINT_VERSIONS_MIN, worthwhile))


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
    """Compute the H and P that meet the targets, the transfer times and the CPU load."""
    fullest = max(load.utilisation for load in loads(settings))
    interval = math.ceil(settings.interval_steps * fullest / settings.utilisation_max - 1e-9)
    budget = settings.overlap_steps * settings.step_seconds
    whole = fragment_seconds(settings, 1) - settings.round_trip_seconds
    free = budget - settings.round_trip_seconds
    size, rates = settings.size, settings.rates
    billions_per_second = settings.parameters / GIGA / settings.interval_seconds
    merging = settings.sites * rates.contribution + rates.version + rates.checkpoint / versions_per_checkpoint(settings)
    usable_cores = settings.utilisation_max * rates.outer_speed_up(settings.cores_per_outer)
    num_outers = max(1, math.ceil(merging * billions_per_second / usable_cores))
    num_behind = (versions_per_checkpoint(settings) - 1) / 2
    return Requirements(
        interval_steps=max(1, interval),
        num_fragments=max(1, math.ceil(whole / free - 1e-9)) if free > 0 else None,
        fragment_seconds=fragment_seconds(settings, settings.num_fragments),
        budget_seconds=budget,
        outer_cores=merging * billions_per_second,
        num_outers=num_outers,
        learner_cores=rates.learner * billions_per_second,
        broker_gbit=sum(load.gbit for load in (*loads(settings)[2:], *outer_loads(settings))),
        state_cache_bytes=size.outer_scratch_bytes(0, min(num_outers, settings.num_fragments)),
        device_bytes=round_device_bytes(size.largest_values),
        learner_checkpoint_bytes=LEARNER_CHECKPOINT_BYTES[settings.dtype] * settings.parameters,
        join_seconds=join_seconds(settings, num_behind),
        restart_seconds=restart_seconds(settings, num_behind),
        merge_seconds=merge_seconds(settings),
        largest_fragment_seconds=whole * size.largest_values / settings.parameters + settings.round_trip_seconds,
    )


def site_gbit(settings: PlanSettings, link_gbit: float, num_sites: int) -> float:
    """Return a site's rate while `num_sites` transfer, as its link, the broker and the bytes in flight allow."""
    routing, round_trip = RoutingSettings(), settings.round_trip_seconds
    window_gbit = 8 * routing.credit_bytes(num_sites) / GIGA / round_trip if round_trip else math.inf
    return min(link_gbit, window_gbit, min(settings.broker_gbit, BROKER_GBIT) / num_sites)


def merge_seconds(settings: PlanSettings, *, is_whitened: bool = True) -> float:
    """Return the time for one version of every fragment, with the states in memory."""
    version = settings.rates.version if is_whitened else settings.rates.unwhitened_version
    commits = settings.rates.commit * settings.num_fragments / min(settings.outers, settings.num_fragments)
    return _outer_seconds(settings, settings.sites * settings.rates.contribution + version) + commits


def _outer_seconds(settings: PlanSettings, rate: float) -> float:
    """Return the wall time of work on every fragment that takes `rate` CPU seconds per 10^9 values."""
    cores, speed_up = settings.cores_per_outer, settings.rates.outer_speed_up
    largest = settings.size.largest_values / speed_up(min(cores, CORES_PER_MERGE))
    return rate * max(largest, settings.parameters / settings.outers / speed_up(cores)) / GIGA


def join_seconds(settings: PlanSettings, num_versions: float) -> float:
    """Return the time to download and decode the parameters, and then `num_versions` updates of every fragment."""
    billions, rates = settings.parameters / GIGA, settings.rates
    gigabits = 8 * settings.size.snapshot_bytes / GIGA + num_versions * billions * value_bits(settings)[1]
    decoding = billions * (rates.load + num_versions * rates.learner / 2)
    return gigabits / site_gbit(settings, settings.down_gbit, 1) + decoding


def restart_seconds(settings: PlanSettings, num_versions: float, num_parts: float = STATE_PARTS) -> float:
    """Return the time for one outer to load checkpoints of `num_parts` vectors and to replay `num_versions`."""
    num_bytes = num_parts * settings.size.snapshot_bytes + num_versions * version_bytes(settings)
    computing = _outer_seconds(settings, num_parts * settings.rates.load) + num_versions * merge_seconds(settings)
    return _outer_transfer_seconds(settings, num_bytes) + computing


def _outer_transfer_seconds(settings: PlanSettings, num_bytes: float) -> float:
    """Return the time for one outer's share of `num_bytes` to pass the broker."""
    return 8 * num_bytes / GIGA / min(settings.outers, settings.num_fragments) / min(settings.broker_gbit, BROKER_GBIT)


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
    """Return the peak memory and disk use of each process type."""
    size, sync, needed = settings.size, settings.sync, needs(settings)
    num_outers, cache = min(needed.num_outers, settings.num_fragments), settings.state_cache_bytes
    period, kept = versions_per_checkpoint(settings), RoutingSettings().versions_kept
    payloads = (period + kept) * version_bytes(settings)
    store = size.store_bytes(sync, settings.sites, num_versions=0) + payloads + merge_record_bytes(settings)
    checkpoint = size.store_bytes_min(sync) - size.snapshot_bytes
    store += (math.ceil(kept / period) - 1) * checkpoint  # further checkpoints
    points = (NUM_POINTS - 1) * checkpoint  # the newest point is one of those checkpoints
    residuals = VALUE_BYTES * settings.parameters if settings.dtype == "bf16" else 0
    return [
        Process(
            "broker", 1, BROKER_BYTES, store + points / SPACE_SHARE,
            f"{bytes_text(store)} for version 0, checkpoints, later payloads and all merge records; {NUM_POINTS} "
            f"rollback points take {bytes_text(points)}, and may use a quarter of the rest",
        ),
        Process(
            "outer", num_outers, size.outer_memory_bytes(cache, settings.payload_cache_bytes, num_outers),
            size.outer_scratch_bytes(cache), "caches and one merge; on disk: all states, as the last outer left",
        ),
        Process(
            "learner", settings.sites, size.learner_memory_bytes(sync) + residuals, 2 * needed.learner_checkpoint_bytes,
            "versions, anchors, residuals, payloads; on disk: two checkpoints with AdamW",
        ),
    ]  # fmt: skip
