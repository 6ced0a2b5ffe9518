"""Measure each region's link traffic and the delay from offer to applied version while four workers train."""

import argparse
import time
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import numpy as np

from benchmarks.regions.cluster import REGIONS, Cluster, RoleProcess, start_cluster
from benchmarks.wan.links import Shape, Sites, Traffic

WORKERS_EACH: Final = 4
QUIET_BYTES: Final = 64 << 10
"""Bytes per second below which a link is idle.

Four workers' control traffic is a tenth of this; a payload exceeds it.
"""
QUIET_SECONDS_MAX: Final = 240.0
LAST_SECONDS: Final = 20.0
"""Contributions offered this close to the end are not counted, since their versions may arrive too late."""
RATIO_MAX: Final = 1.02
PAYLOAD_BYTES_MIN: Final = 1 << 20
"""Smallest payload size to which the target applies."""


@dataclass(frozen=True)
class Region:
    """Measurements of one region."""

    region: str
    num_contributions: int
    payload_up: int
    """Payload bytes to deliver to the home broker."""
    payload_down: int
    """Payload bytes to deliver to the region, each counted once."""
    stream_up: int
    """Bytes of all TCP streams over the link."""
    stream_down: int
    packets_up: int
    """Bytes on the emulated link, including packet headers."""
    packets_down: int
    busy_up: float
    """Link utilisation during training."""
    busy_down: float
    num_lost: int
    applied_seconds: list[float]
    """Seconds from each offer until its learner applied the version that contains it."""
    num_unapplied: int
    """Counted offers that were not merged by the end."""
    relative_speed: float
    """Mean step rate, as a fraction of the rate that the pace allows."""
    late_fraction: float
    blocked_fraction: float
    """Fraction of time spent in `Learner.step`."""

    @property
    def ratio_up(self) -> float:
        return self.stream_up / max(1, self.payload_up)

    @property
    def ratio_down(self) -> float:
        return self.stream_down / max(1, self.payload_down)


@dataclass(frozen=True)
class Training:
    """One run."""

    link: str
    route: str
    num_versions: int
    update_bytes: float
    """Mean of the published updates."""
    contribution_bytes: float
    seconds: float
    regions: list[Region]

    @property
    def is_reached(self) -> bool:
        """Whether each payload crossed once. Applies only with relays and sufficiently large payloads."""
        is_long = min(self.update_bytes, self.contribution_bytes) >= PAYLOAD_BYTES_MIN
        if self.route == "direct" or not is_long:
            return True
        return all(max(one.ratio_up, one.ratio_down) <= RATIO_MAX for one in self.regions)

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def names_of(region: str, num: int) -> list[str]:
    return [f"{region}-{number}" for number in range(num)]


def measure(sites: Sites, scratch: Path, shape: Shape, arguments: argparse.Namespace, *, with_relays: bool) -> Training:
    """Train in all regions at once. No join or transfer is in progress at the start or end of the measurement."""
    workers = {region: names_of(region, arguments.workers_each) for region in REGIONS}
    with start_cluster(
        sites, scratch, with_relays=with_relays, workers=workers, connections=arguments.connections
    ) as cluster:
        cluster.shape(Shape())
        processes = _join(cluster, workers, arguments)
        _train(processes, arguments.interval_steps + 2)
        _await_quiet(cluster, arguments.quiet_seconds)
        cluster.shape(shape)
        begun_unix, begun = time.time(), time.monotonic()
        found = _train(processes, arguments.steps)
        trained_unix, seconds = time.time(), time.monotonic() - begun
        passed = _await_quiet(cluster, arguments.quiet_seconds)
        cluster.shape(Shape())
        cluster.check()
        logs = Logs(cluster, begun_unix, trained_unix)
        regions = [
            _region(logs, region, names, passed[region], [found[name] for name in names], seconds)
            for region, names in workers.items()
        ]
        return Training(
            link=str(shape),
            route=f"relay, {arguments.connections} up" if with_relays else "direct",
            num_versions=len(logs.updates),
            update_bytes=float(np.mean(list(logs.updates.values()) or [0])),
            contribution_bytes=float(np.mean([one["bytes"] for one in logs.accepted] or [0])),
            seconds=seconds,
            regions=regions,
        )


def _join(cluster: Cluster, workers: dict[str, list[str]], arguments: argparse.Namespace) -> dict[str, RoleProcess]:
    """Start all workers. The first one creates the run before the others join."""
    processes: dict[str, RoleProcess] = {}
    for site, (region, names) in enumerate(workers.items(), 1):
        address = ["--relay", cluster.entry_address(region)] if cluster.with_relays else ["--home", cluster.home]
        for name in names:
            own = ["--name", name, "--region", region, "--number", str(len(processes)), "--key", str(cluster.key(name))]
            own += ["--log", str(cluster.log(name)), "--seed", str(arguments.seed), "--codec", arguments.codec]
            own += ["--preset", arguments.preset]
            own += ["--values", str(arguments.values), "--fragments", str(arguments.fragments)]
            own += ["--interval-steps", str(arguments.interval_steps), "--pace-seconds", str(arguments.pace_seconds)]
            processes[name] = cluster.start_role(site, "--role", "worker", *own, *address)
            if len(processes) == 1:
                processes[name].answer()
    for name in list(processes)[1:]:
        processes[name].answer()
    return processes


def _train(processes: dict[str, RoleProcess], num_steps: int) -> dict[str, dict[str, Any]]:
    for process in processes.values():
        process.send(f"train {num_steps}")
    return {name: process.answer() for name, process in processes.items()}


def _await_quiet(cluster: Cluster, quiet_seconds: float) -> dict[str, tuple[Traffic, Traffic]]:
    """Wait until no payload has crossed for `quiet_seconds`, by default longer than a grace window.

    Returns each region's upstream and downstream traffic since the links were configured.
    """
    sums = {region: (Traffic(), Traffic()) for region in REGIONS}
    deadline, quiet_since = time.monotonic() + QUIET_SECONDS_MAX, time.monotonic()
    while time.monotonic() - quiet_since < quiet_seconds:
        if time.monotonic() >= deadline:
            raise SystemExit(f"the links were not quiet within {QUIET_SECONDS_MAX:g} s of the last step")
        time.sleep(1.0)
        cluster.check()
        for (up, down), passed in zip(sums.values(), cluster.sites.shape_each()[1:], strict=True):
            if passed.up.stream_bytes + passed.down.stream_bytes > QUIET_BYTES:
                quiet_since = time.monotonic()
            _add(up, passed.up)
            _add(down, passed.down)
    return sums


def _add(total: Traffic, more: Traffic) -> None:
    total.num_bytes += more.num_bytes
    total.stream_bytes += more.stream_bytes
    total.num_lost += more.num_lost
    total.busy_seconds += more.busy_seconds


class Logs:
    """The processes' logs for one measurement."""

    def __init__(self, cluster: Cluster, begun_unix: float, trained_unix: float) -> None:
        self.cluster = cluster
        self.begun_unix, self.trained_unix = begun_unix, trained_unix
        self.accepted = self.since_begin("home", "contribution.accepted")
        lengths = cluster.update_bytes()
        self.updates: dict[tuple[int, int], int] = {
            place: lengths[place]
            for one in self.since_begin("home", "round.committed")
            if (place := (one["fragment"], one["version"])) in lengths
        }

    def since_begin(self, name: str, event: str) -> list[dict[str, Any]]:
        return [one for one in self.cluster.events(name, event) if _unix(one) >= self.begun_unix]

    def payload_down(self, region: str) -> int:
        """Return the bytes that the relay fetched or, without a relay, the size of all updates."""
        if self.cluster.with_relays:
            return sum(one["bytes"] for one in self.since_begin(f"relay-{region}", "blob.fetched"))
        return sum(self.updates.values())

    def applied_seconds(self, name: str) -> tuple[list[float], int]:
        """Return the seconds from each offer to its applied version, and the number of unmerged offers."""
        sent = {(one["fragment"], one["number"]): _unix(one) for one in self.since_begin(name, "contribution.sent")}
        merged = {(one["fragment"], one["number"]): _unix(one) for one in self.since_begin(name, "contribution.merged")}
        counted = {key: at for key, at in sent.items() if at < self.trained_unix - LAST_SECONDS}
        return [merged[key] - at for key, at in counted.items() if key in merged], len(counted.keys() - merged.keys())


def _unix(event: dict[str, Any]) -> float:
    return datetime.fromisoformat(event["timestamp"]).timestamp()


def _region(
    logs: Logs,
    region: str,
    names: list[str],
    passed: tuple[Traffic, Traffic],
    found: list[dict[str, Any]],
    seconds: float,
) -> Region:
    up, down = passed
    own = [one for one in logs.accepted if one["learner"] in names]
    applied = [logs.applied_seconds(name) for name in names]
    return Region(
        region=region,
        num_contributions=len(own),
        payload_up=sum(one["bytes"] for one in own),
        payload_down=logs.payload_down(region),
        stream_up=up.stream_bytes,
        stream_down=down.stream_bytes,
        packets_up=up.num_bytes,
        packets_down=down.num_bytes,
        busy_up=up.busy_seconds / seconds,
        busy_down=down.busy_seconds / seconds,
        num_lost=up.num_lost + down.num_lost,
        applied_seconds=[one for all_of_them, _ in applied for one in all_of_them],
        num_unapplied=sum(num for _, num in applied),
        relative_speed=float(np.mean([one["relative_speed"] for one in found])),
        late_fraction=max(one["late_fraction"] for one in found),
        blocked_fraction=float(np.mean([one["blocked_seconds"] / one["seconds"] for one in found])),
    )


def print_head(arguments: argparse.Namespace) -> None:
    print(
        f"\n{len(REGIONS)} regions of {arguments.workers_each} workers, {arguments.values} parameters in "
        f"{arguments.fragments} fragments, preset {arguments.preset}, {arguments.codec or 'its own codecs'}, "
        f"H = {arguments.interval_steps}, steps of {arguments.pace_seconds:g} s, seed {arguments.seed}"
    )
    print(f"{'':<48}{'MB a version':^14}{'per payload byte':^18}{'applied after s':^17}{'link busy':^12}")
    print(
        f"{'link':<18}{'route':<13}{'region':<8}{'versions':>8} {'up':>7}{'down':>7}{'up':>9}{'down':>8}"
        f"{'median':>10}{'p90':>7}{'up':>7}{'down':>6}{'speed':>8}"
    )


def print_rows(run: Training) -> None:
    for one in run.regions:
        applied = one.applied_seconds or [float("nan")]
        versions = max(1, run.num_versions)
        print(
            f"{run.link:<18}{run.route:<13}{one.region:<8}{run.num_versions:>8} {one.stream_up / 1e6 / versions:>7.2f}"
            f"{one.stream_down / 1e6 / versions:>7.2f}{one.ratio_up:>9.4f}{one.ratio_down:>8.4f}"
            f"{np.median(applied):>10.2f}{np.percentile(applied, 90):>7.2f}{one.busy_up:>7.2f}{one.busy_down:>6.2f}"
            f"{one.relative_speed:>8.3f}",
            flush=True,
        )
