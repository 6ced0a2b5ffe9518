"""Measure control latency on a regional link saturated in both directions, with and without a relay.

The probes are a worker's heartbeat (PROGRESS to ALIVE), an outer's lease (LEASE to LEASED) and the extra delay of a
notification, such as a sync request, relative to the broker's site. They run first on an idle link and then while four
workers continuously upload and download. Link utilisation is also reported.
"""

import argparse
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np

from benchmarks.regions.cluster import Cluster, start_cluster
from benchmarks.wan.links import Shape, Sites
from isles.proto.messages import CHUNK_BYTES, Limits

NUM_GENERATORS: Final = 4
REGION: Final = "us"
SITE: Final = 1
BUFFER_BYTES: Final = 512 << 10
"""Socket buffer size assumed by the latency target."""
SPARE_SECONDS: Final = 0.1
"""Allowance for scheduling delays on a two-core machine."""
LEASE_FRACTION_MAX: Final = 0.5
KINDS: Final = ("heartbeat", "lease", "notify")


@dataclass(frozen=True)
class Latency:
    """One kind of control message, in seconds."""

    idle: float
    """Median while nothing else is sent."""
    idle_p99: float
    median: float
    """Under load, like the rest."""
    p99: float
    greatest: float
    num: int
    target: float
    """Target for `p99`."""

    @property
    def is_reached(self) -> bool:
        return self.p99 <= self.target


@dataclass(frozen=True)
class Load:
    """Results for one route on a saturated link."""

    route: str
    latencies: dict[str, Latency]
    busy_up: float
    """Link utilisation under load."""
    busy_down: float
    queue_up_seconds: float
    """Longest wait of a packet for the link."""
    queue_down_seconds: float
    num_lost: int

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def measure(sites: Sites, scratch: Path, shape: Shape, arguments: argparse.Namespace, connections: int) -> Load:
    """Measure one route. `connections` counts the relay's upstream connections; 0 means no relay."""
    names = [f"{REGION}-{number}" for number in range(NUM_GENERATORS)]
    made = start_cluster(
        sites,
        scratch,
        with_relays=connections > 0,
        workers={REGION: [*names, "heartbeat"]},
        connections=connections,
        with_outer=False,
    )
    with made as cluster:
        return _measure(cluster, names, shape, arguments, connections)


def _measure(cluster: Cluster, names: list[str], shape: Shape, arguments: argparse.Namespace, connections: int) -> Load:
    cluster.shape(Shape())
    relay = cluster.entry_address(REGION) if connections else ""
    common = ["--home", cluster.home, "--keys", str(cluster.keys.path), "--seed", str(arguments.seed)]
    common += ["--values", str(arguments.blobs * arguments.blob_bytes // 4), "--fragments", str(arguments.blobs)]
    cluster.start_role(0, "--role", "creator", *common).answer()
    far = [*common, "--region", REGION, "--relay", relay]
    reporter = cluster.start_role(0, "--role", "reporter", *common)
    prober = cluster.start_role(SITE, "--role", "prober", "--name", "heartbeat", *far)
    generators = [
        cluster.start_role(SITE, "--role", "load", "--name", name, "--number", str(number), *far)
        for number, name in enumerate(names)
    ]
    for process in (reporter, prober, *generators):
        process.answer()
    cluster.shape(shape)
    time.sleep(arguments.ramp_seconds / 2)
    _take(reporter, prober)
    time.sleep(arguments.idle_seconds)
    idle = _take(reporter, prober)
    for generator in generators:
        generator.send("start")
    # Wait for the relay's outbox to fill and for TCP to reach a steady rate.
    time.sleep(arguments.ramp_seconds)
    _take(reporter, prober)
    cluster.sites.shape_each()
    begun = time.monotonic()
    time.sleep(arguments.load_seconds)
    passed, seconds = cluster.sites.shape_each()[SITE], time.monotonic() - begun
    loaded = _take(reporter, prober)
    cluster.shape(Shape())
    return Load(
        route=f"relay, {connections} up" if connections else "direct",
        latencies={kind: _latency(kind, idle[kind], loaded[kind], shape) for kind in KINDS},
        busy_up=passed.up.busy_seconds / seconds,
        busy_down=passed.down.busy_seconds / seconds,
        queue_up_seconds=passed.up.queue_seconds_max,
        queue_down_seconds=passed.down.queue_seconds_max,
        num_lost=passed.up.num_lost + passed.down.num_lost,
    )


def _take(reporter: Any, prober: Any) -> dict[str, list[float]]:
    """Return the samples since the last call."""
    for process in (reporter, prober):
        process.send("take")
    published, found = reporter.answer()["notifications"], prober.answer()
    delays = [moment - published[seq] for seq, moment in found["notifications"].items() if seq in published]
    return {"heartbeat": found["heartbeats"], "lease": found["leases"], "notify": delays}


def _latency(kind: str, idle: list[float], loaded: list[float], shape: Shape) -> Latency:
    if not idle or not loaded:
        raise SystemExit(f"no {kind} was measured in time: give --load-seconds a larger number")
    limits = Limits()
    lease = limits.outer_lease_seconds if kind == "lease" else limits.learner_lease_seconds
    sending = 8 * (CHUNK_BYTES + BUFFER_BYTES) / shape.bits_per_second
    median = float(np.median(idle))
    return Latency(
        idle=median,
        idle_p99=float(np.percentile(idle, 99)),
        median=float(np.median(loaded)),
        p99=float(np.percentile(loaded, 99)),
        greatest=max(loaded),
        num=len(loaded),
        target=min(median + sending + SPARE_SECONDS, LEASE_FRACTION_MAX * lease),
    )


def print_head(shape: Shape, congestion: str) -> None:
    print(f"\ncontrol messages while payloads fill the link in both directions, {shape}, TCP {congestion}")
    print(f"{'':<25}{'idle ms':^14}{'loaded ms':^21}{'target':>7}{'link busy':^15}{'longest queue ms':^17}")
    print(
        f"{'route':<14}{'what':<11}{'median':>7}{'p99':>7}{'median':>7}{'p99':>7}{'most':>7}{'p99':>7}"
        f"{'up':>8}{'down':>7}{'up':>9}{'down':>7}{'lost':>7}"
    )


def print_rows(load: Load) -> None:
    for kind, one in load.latencies.items():
        metrics = (one.idle, one.idle_p99, one.median, one.p99, one.greatest, one.target)
        text = "".join(f"{1000 * seconds:>7.0f}" for seconds in metrics)
        link = ""
        if kind == KINDS[0]:
            link = (
                f"{load.busy_up:>8.2f}{load.busy_down:>7.2f}{1000 * load.queue_up_seconds:>9.0f}"
                f"{1000 * load.queue_down_seconds:>7.0f}{load.num_lost:>7}"
            )
        missed = "" if one.is_reached else "  missed"
        print(f"{load.route if kind == KINDS[0] else '':<14}{kind:<11}{text}{link}{missed}", flush=True)
