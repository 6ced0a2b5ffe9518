"""Define the compared systems and run each with two local learners on the same MLP."""

import argparse
import statistics
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from benchmarks.peers.plan import WIDTHS, Plan
from benchmarks.peers.processes import START_SECONDS_MAX, Group, Process, Row, UnavailableError, version_of
from benchmarks.peers.with_isles import BrokerAndOuter, codec_text, sync_settings

NUM_LEARNERS: Final = 2
RUN_SECONDS_MAX: Final = 1800.0
"""Timeout of a run, far above the time needed on an idle machine."""


@dataclass(frozen=True, slots=True)
class System:
    """One configuration of a system."""

    name: str
    role: str
    """Role of its learner processes."""
    distribution: str = ""
    """Required Python distribution. Empty for isles."""
    coordinator_role: str = ""
    """Role of its coordinator process. isles starts its own broker and outer instead."""
    options: Mapping[str, str] = field(default_factory=dict)
    warning_text: str = ""
    """Text that its learners print after an incomplete synchronisation that did not fail."""


def isles(codec: str = "", num_fragments: int = 0) -> System:
    """Describe isles with a codec (UP/DOWN) and fragment count. Empty values select the defaults."""
    options = {"codec": codec}
    if not num_fragments:
        return System(f"isles, {codec_text(options)}", "isles", options=options)
    options["fragments"] = str(num_fragments)
    return System(f"isles, {codec_text(options)}, P = {num_fragments}", "isles", options=options)


def torchft(mode: str, replicas: int = NUM_LEARNERS) -> System:
    """Describe torchft. It synchronises only once `replicas` have joined."""
    name = {"whole": "torchft, DiLoCo", "streaming": "torchft, streaming DiLoCo"}[mode]
    return System(name, "torchft", "torchft", "torchft-lighthouse", {"mode": mode, "replicas": str(replicas)})


HIVEMIND: Final = System(
    "hivemind, 8 bit", "hivemind", "hivemind", "hivemind-table", warning_text="Averaging: received"
)
FLOWER: Final = System("Flower, FedAvg", "flower", "flwr", "flower-server")


@contextmanager
def learners(system: System, plan: Plan, folder: Path) -> Iterator[tuple[list[Process], Process | BrokerAndOuter]]:
    """Run two learners and their coordinator within the context. Raises UnavailableError if they cannot start."""
    plan = replace(plan, options={**plan.options, **system.options})
    with Group(folder) as group:
        if system.coordinator_role:
            version_of(system.distribution)
            coordinator = group.start(
                system.coordinator_role,
                replace(plan, name="coordinator", record=group.record("coordinator"), counts_bytes=False),
            )
            yield _start(group, system, replace(plan, address=group.read_address(coordinator))), coordinator
        else:
            with BrokerAndOuter(folder) as broker_and_outer:
                yield _start(group, system, replace(plan, address=str(broker_and_outer.address))), broker_and_outer


def _start(group: Group, system: System, plan: Plan) -> list[Process]:
    """Start both learners, and let them train once both are ready."""
    names = [f"learner-{index}" for index in range(NUM_LEARNERS)]
    processes = [
        group.start(system.role, replace(plan, name=name, index=index, record=group.record(name)))
        for index, name in enumerate(names)
    ]
    for process in processes:
        process.wait_for(bool, START_SECONDS_MAX)
    for process in processes:
        process.send("go")
    return processes


def run(system: System, plan: Plan, folder: Path) -> list[list[Row]]:
    """Run both learners to the end of the plan and return their records."""
    with learners(system, plan, folder) as (processes, _):
        for process in processes:
            process.wait(RUN_SECONDS_MAX)
            if system.warning_text and (line := process.printed(system.warning_text)):
                raise UnavailableError(f"its synchronisations are not complete: {line}")
        records = [process.rows() for process in processes]
    for rows in records:
        _check(rows, plan)
    return records


def _check(rows: list[Row], plan: Plan) -> None:
    """Raise UnavailableError if a synchronisation was skipped, which would understate the cost."""
    wanted = (plan.num_steps - 1) // plan.interval - 1
    found = window(rows, plan, 0)[-1].extra["commits"]
    if found < wanted:
        raise UnavailableError(f"of {wanted} synchronisations only {found} took place")


def window(rows: list[Row], plan: Plan, skipped: int) -> list[Row]:
    """The rows after the first intervals, up to the end of the plan.

    An interval ends with the first inner step after a synchronisation, so that whatever a system does between two
    inner steps lies within it.
    """
    first = skipped * plan.interval + 1
    return [row for row in rows if first <= row.step <= plan.num_steps and not row.extra.get("is_last")]


def intervals(rows: list[Row], plan: Plan, skipped: int) -> list[list[Row]]:
    """Group the window's rows by whole interval."""
    measured = window(rows, plan, skipped)[1:]
    count = len(measured) // plan.interval
    return [measured[number * plan.interval : (number + 1) * plan.interval] for number in range(count)]


def syncs_of_isles(system: System, records: Sequence[list[Row]], plan: Plan, skipped: int) -> float:
    """Return the full synchronisations of isles per interval, which is close to 1."""
    num_fragments, found = sync_settings(system.options).num_fragments, []
    for rows in records:
        measured = window(rows, plan, skipped)
        contributions = measured[-1].extra["contributions"] - measured[0].extra["contributions"]
        steps = measured[-1].step - measured[0].step
        found.append(contributions / num_fragments * plan.interval / steps)
    return float(statistics.mean(found))


def plan_of(arguments: argparse.Namespace, size: str, pace_seconds: float, **more: Any) -> Plan:
    """Build the part of the plan that both learners share."""
    steps = (arguments.warmup + arguments.syncs) * arguments.interval + 1
    given = {"num_steps": steps, "pace_seconds": arguments.pace or pace_seconds, **more}
    given["options"] = {"preset": arguments.preset}
    return Plan("", 0, WIDTHS[size], "", seed=arguments.seed, interval=arguments.interval, **given)
