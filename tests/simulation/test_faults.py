"""Test that the fault simulator loses no work and detects every mutation.

A failing seed prints the command that replays it.
"""

import os
import random
import re
import subprocess
import sys
from collections.abc import Iterable

import pytest

from isles.ops.cli.main import run
from isles.ops.cli.simulate import code_version
from isles.ops.simulation import scenario
from isles.ops.simulation.event_queue import Timeline
from isles.ops.simulation.faults import (
    DELIVERIES_MIN,
    FAULTS_MIN,
    KINDS,
    NETWORK_FAULTS,
    PERSISTENT_FAULTS,
    PROCESS_FAULTS,
    VERSIONS_MIN,
    Faults,
)
from isles.ops.simulation.mutations import MUTATIONS, without_leases
from isles.ops.simulation.seeds import run_seed
from isles.ops.simulation.simulator import Report, Simulator
from isles.ops.simulation.waiting_scenario import is_waiting_seed
from support.wait import WAIT_SECONDS

SEEDS_PER_BLOCK = 5
BLOCKS = 4
SOAK_SEEDS = 3_000
FEW_SEEDS = 10
SEEDS_PER_MUTATION = 100
"""Every mutation is detected within this many seeds, except those of WAITING_RULES."""
WAITING_RULES = {"wait-bound", "wait-for-outer"}
"""Only waiting seeds detect these."""
COSTLY_RULES = {"ids-at-restart", "live-quorum", "lost-payloads", "reset", "settle", "way-to-head"}
"""Even their quickest seed takes seconds to fail."""
QUICK_SEEDS = {
    "fence": 2,
    "ids-at-restart": 19,
    "comparison-at-restart": 2,
    "permanent-row": 15,
    "row-in-version": 0,
    "states-in-commit": 5,
    "settle": 5,
    "reset": 2,
    "live-quorum": 14,
    "one-open": 0,
    "subtract-when-applied": 0,
    "payloads-till-checkpoint": 1,
    "payloads-of-versions": 0,
    "checkpoint-till-later": 1,
    "fsync": 2,
    "folder-fsync": 2,
    "digests": 6,
    "lost-payloads": 1,
    "upload-credit": 6,
    "download-credit": 6,
    "relay-receipt": 57,
    "relay-answers": 1,
    "old-states": 0,
    "way-to-head": 15,
    "late-work": 107,
    "stored-budget": 15,
    "rollback-fence": 10,
    "wait-bound": 246,
    "wait-for-outer": 37,
    "outage-bound": 18,
}
"""Mutation -> a seed that detects it early, which is tried first."""


def check(reports: Iterable[Report]) -> None:
    for report in reports:
        assert not report.fault, f"{report.fault}: isles simulate faults --seed {report.seed} --trace"
        assert report.num_versions >= VERSIONS_MIN
        assert report.num_faults >= FAULTS_MIN
        assert report.num_deliveries >= DELIVERIES_MIN


@pytest.mark.long
@pytest.mark.parametrize("block", [0, *(pytest.param(one, marks=pytest.mark.soak) for one in range(1, BLOCKS))])
def test_random_faults_lose_no_work(block: int) -> None:
    check(map(run_seed, range(block * SEEDS_PER_BLOCK, (block + 1) * SEEDS_PER_BLOCK)))


@pytest.mark.timeout(7200)  # the blocks take 90 minutes together, so they run late
@pytest.mark.soak
@pytest.mark.parametrize("block", range(SOAK_SEEDS // 100))
def test_random_faults_lose_no_work_soak(block: int) -> None:
    first = BLOCKS * SEEDS_PER_BLOCK + block * 100
    check(map(run_seed, range(first, first + 100)))


@pytest.mark.soak
def test_a_drain_finishes_although_each_round_waits_for_a_slow_learner():
    """The seed has a quorum of three and no sync requests, so each of the last rounds takes over a minute."""
    check([run_seed(1117)])


@pytest.mark.long
def test_a_relay_offers_again_after_the_broker_has_dropped_its_upload():
    """On the control channel, the relay would take the broker's error for the reply to a proxied request."""
    check([run_seed(1362)])


@pytest.mark.long
def test_waiting_learners_complete_a_quorum_whose_contributions_were_lost():
    """Each fragment keeps two of its three contributions, and the third learner has no work left to send."""
    check([run_seed(2716)])


@pytest.mark.long
@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, FEW_SEEDS), marks=pytest.mark.soak)], ids=str)
def test_commits_are_safe_without_leases(monkeypatch, seeds):
    """Leases only avoid duplicate work. The check of a commit's base version provides the safety."""
    without_leases(monkeypatch.setattr)
    check(map(run_seed, seeds))


@pytest.mark.long
@pytest.mark.parametrize(
    ("max_staleness", "seeds"),
    [
        (1, range(2)),
        pytest.param(1, range(2, FEW_SEEDS // 2), marks=pytest.mark.soak),
        pytest.param(2, range(FEW_SEEDS // 2), marks=pytest.mark.soak),
    ],
    ids=str,
)
def test_work_is_conserved_when_most_late_contributions_expire(max_staleness, seeds, monkeypatch):
    draw = scenario._draw_sync
    monkeypatch.setattr(
        scenario, "_draw_sync", lambda *args: draw(*args).model_copy(update={"max_staleness": max_staleness})
    )
    check(map(run_seed, seeds))


@pytest.mark.soak
def test_crashed_outers_recover_from_checkpoints_and_merge_records(monkeypatch: pytest.MonkeyPatch) -> None:
    recomputed = []

    def record(timeline, name, event, fields):
        if event == "state.recovered":
            recomputed.append(fields["num_versions"])

    monkeypatch.setattr(Timeline, "trace_log", record)
    simulators = [Simulator(seed) for seed in range(FEW_SEEDS // 2)]
    check(simulator.run() for simulator in simulators)
    assert sum(simulator.invariants.num_checkpoints for simulator in simulators) > 5
    assert sum(recomputed) > 5


@pytest.mark.soak
def test_seed_is_reproducible_across_processes() -> None:
    command = [sys.executable, "-P", "-c", "from isles.ops.simulation.seeds import run_seed as r; print(r(5))"]
    printed = {
        subprocess.run(
            command,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
            timeout=WAIT_SECONDS,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert printed == {f"{run_seed(5)}\n"}


@pytest.mark.long
def test_the_printed_command_replays_a_failure_exactly(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["simulate", "faults", "--seed", "0", "--without", "payloads-of-versions"]) == 1
    output = capsys.readouterr().out
    assert f"seed 0 of {code_version()} fails" in output
    [arguments] = re.findall("replay it with: isles (.*)", output)
    code = f"import sys; from isles.ops.cli.main import run; sys.exit(run({arguments.split()}))"
    command = [sys.executable, "-P", "-c", code]
    replayed = subprocess.run(command, capture_output=True, text=True, check=False, timeout=WAIT_SECONDS)
    assert replayed.returncode == 1
    first, again = (re.findall("fails after .*\n.*", text) for text in (output, replayed.stdout))
    assert first == again != []


@pytest.mark.long
def test_a_seed_with_a_budget_has_final_models_and_late_work_behind_relays() -> None:
    simulator = Simulator(107)
    assert not simulator.run().fault
    assert simulator.scenario.relays.regions
    assert simulator.ending.num_final >= 2
    assert simulator.ending.num_unused > 0


@pytest.mark.long
def test_a_seed_with_cooldowns_has_final_models_and_returning_work() -> None:
    simulator = Simulator(19)
    check([simulator.run()])
    assert simulator.ending.num_final >= 2
    assert simulator.ending.num_moved > 0


def test_different_seeds_give_different_histories() -> None:
    simulators = [Simulator(seed) for seed in (1, 2)]
    for simulator in simulators:
        for _ in range(200):
            simulator.advance()
    assert len({simulator.timeline.digest for simulator in simulators}) == 2


def test_seeds_draw_varying_subsets_of_fault_kinds() -> None:
    drawn = [Faults.draw(random.Random(seed)).kinds for seed in range(100)]
    assert all(0 < len(kinds) < len(KINDS) for kinds in drawn)
    assert set.union(*map(set, drawn)) == set(KINDS)
    assert not frozenset.intersection(*drawn)
    assert set(KINDS) == {*NETWORK_FAULTS, *PROCESS_FAULTS, *PERSISTENT_FAULTS}


def cut_all_learners_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """End the faults by damaging each head's update and restarting the learners. Random faults rarely do both."""
    heal = Simulator._heal

    def damage_and_heal(simulator: Simulator) -> None:
        files = simulator.machine._files
        for head in simulator.machine.broker.index.heads():
            if head.update is not None and not files.is_corrupt(head.update.digest):
                simulator.invariants.record_corruption(head.update.digest)
                files.corrupt(head.update.digest)
        for learner in simulator.learners():
            simulator.kill(learner, simulator.timeline.now + 1)
        heal(simulator)

    monkeypatch.setattr(Simulator, "_heal", damage_and_heal)


@pytest.mark.long
def test_learners_that_are_cut_off_from_the_head_get_a_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    cut_all_learners_off(monkeypatch)
    check([run_seed(QUICK_SEEDS["way-to-head"])])


@pytest.mark.long
@pytest.mark.parametrize(
    "rule", [pytest.param(one, marks=pytest.mark.soak) if one in COSTLY_RULES else one for one in MUTATIONS]
)
def test_mutation_violates_an_invariant(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if rule == "way-to-head":
        cut_all_learners_off(monkeypatch)
    waiting = (seed for seed in range(SOAK_SEEDS) if is_waiting_seed(seed))
    seeds = (QUICK_SEEDS[rule], *(waiting if rule in WAITING_RULES else range(SEEDS_PER_MUTATION)))
    fault = next(filter(None, (run_seed(seed, rule).fault for seed in seeds)), "")
    assert fault
    assert not any(name in fault for name in ("AttributeError", "NameError", "TypeError")), "the mutation is stale"
