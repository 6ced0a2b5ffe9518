"""A run of real processes survives each kind of fault and passes the audit."""

import json
import os
import signal
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from isles.ops.chaos.plan import KINDS, MOMENTARY_KINDS
from support.foreign_reader import select_from, snapshot_in_another_process
from support.platforms import needs_linux
from support.wait import WAIT_SECONDS

if TYPE_CHECKING:
    from tests.integration.conftest import SmallRun


LEASES = (
    "--set=broker.heartbeat_seconds=0.5", "--set=broker.learner_lease_seconds=2", "--set=broker.outer_lease_seconds=2"
)  # fmt: skip
FLAGS = ("--workers=us=1,eu=1", "--rounds=100000", "--no-evaluator", "--step-seconds=0.05", *LEASES)
BEYOND_THE_LEASE = 4.0

pytestmark = [needs_linux, pytest.mark.long, pytest.mark.timeout(600)]


def write_plan(path: Path, *faults: dict[str, Any]) -> Path:
    lines = ["seed = 1"]
    for fault in faults:
        lines += ["[[fault]]", *(f"{key} = {json.dumps(value)}" for key, value in fault.items())]
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")
    return path


def unmet(report: dict[str, Any]) -> list[dict[str, Any]]:
    return [one for one in report["findings"] if one["verdict"] != "holds"]


def run_with_fault(run: SmallRun, kind: str, *flags: str, **fault: Any) -> dict[str, Any]:
    """Inject one fault, wait until all workers have contributed again, stop the run and return its report.

    Another program reads the index on the way.
    """
    plan = write_plan(run.run_dir.with_name("plan.toml"), {"at": 1.0, "kind": kind, **fault})
    process = run.begin(*FLAGS, *flags, f"--chaos={plan}")
    run.wait_for(process, lambda: run.count("broker", "round.committed") > 0, "the first round")
    select_from(run.run_dir / "store")
    last = "fault.ended" if "seconds" in fault else "fault.injected"
    run.wait_for(process, lambda: run.count("chaos", last) + run.count("chaos", "fault.skipped") > 0, "the fault")
    run.wait_for_rounds(process, "us-0", "eu-0")
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=WAIT_SECONDS)
    assert process.returncode == 130, out + err
    report: dict[str, Any] = json.loads((run.run_dir / "chaos.json").read_text(encoding="utf-8"))
    assert unmet(report) == []
    assert report["is_kept"]
    assert "every accepted contribution" in out
    assert f"fault 1 of 1: {kind}" in out
    (record,) = report["faults"]
    assert record["failure"] == ""
    return report


@pytest.mark.soak
def test_killed_worker_restarts_while_the_other_trains(small_run: SmallRun) -> None:
    report = run_with_fault(small_run, "kill", process="us-0")
    (restart,) = report["restarts"]
    assert restart["child"] == "us-0"
    assert restart["accepted_seconds"] > 0
    assert report["effects"][0]["tokens_merged"] > 0


@pytest.mark.soak
def test_frozen_worker_expires_and_contributes_again(small_run: SmallRun) -> None:
    report = run_with_fault(small_run, "freeze", process="us-0", seconds=BEYOND_THE_LEASE)
    assert "us-0" in [one["learner"] for one in small_run.events("broker") if one["event"] == "learner.expired"]
    assert report["restarts"] == []


@pytest.mark.soak
def test_run_survives_an_outer_frozen_beyond_its_lease(small_run: SmallRun) -> None:
    report = run_with_fault(small_run, "freeze", role="outer", seconds=BEYOND_THE_LEASE)
    assert report["restarts"] == []


@pytest.mark.soak
def test_killed_broker_loses_no_work(small_run: SmallRun) -> None:
    report = run_with_fault(small_run, "kill", process="broker")
    assert [one["child"] for one in report["restarts"]] == ["broker"]
    assert small_run.count("us-0", "learner.reset") == small_run.count("eu-0", "learner.reset") == 0


def test_another_programs_reads_cost_a_killed_broker_no_round(small_run: SmallRun, tmp_path: Path) -> None:
    process, store = small_run.begin(*FLAGS, "--workers=us=1"), small_run.run_dir / "store"
    small_run.wait_for_rounds(process, "us-0")
    select_from(store)
    small_run.wait_for_rounds(process, "us-0")
    with snapshot_in_another_process(store):  # it lasts through the restart
        plan = write_plan(tmp_path / "plan.toml", {"at": 0.0, "kind": "kill", "process": "broker"})
        assert unmet(small_run.ask("chaos", plan, "--run-dir", small_run.run_dir)) == []
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=WAIT_SECONDS)
    rounds = [
        (one["fragment"], one["version"]) for one in small_run.events("broker") if one["event"] == "round.committed"
    ]
    assert len(set(rounds)) == len(rounds), "no version was committed twice"
    assert (small_run.count("broker", "broker.started"), small_run.count("us-0", "learner.reset")) == (2, 0)
    assert unmet(small_run.ask("check", small_run.run_dir)) == []


@pytest.mark.soak
def test_run_survives_killing_all_processes(small_run: SmallRun) -> None:
    report = run_with_fault(small_run, "kill-all")
    assert {one["child"] for one in report["restarts"]} == {"broker", "outer", "us-0", "eu-0"}


@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        pytest.param("delay", {"process": "us-0", "seconds": 2.0, "delay_seconds": 0.3}, marks=pytest.mark.soak),
        pytest.param("rate", {"process": "us-0", "seconds": 2.0, "bytes_per_second": 20_000}, marks=pytest.mark.soak),
        pytest.param("blackhole", {"process": "us-0", "seconds": BEYOND_THE_LEASE}, marks=pytest.mark.soak),
        pytest.param("refuse", {"process": "us-0", "seconds": 2.0}, marks=pytest.mark.soak),
        pytest.param("reset", {"process": "us-0"}, marks=pytest.mark.soak),
        ("cut", {"region": "eu", "seconds": BEYOND_THE_LEASE}),
    ],
)
def test_network_fault_causes_no_restart_or_reset(small_run: SmallRun, kind: str, fault: dict[str, Any]) -> None:
    report = run_with_fault(small_run, kind, **fault)
    assert report["restarts"] == []
    assert small_run.count("us-0", "learner.reset") == small_run.count("eu-0", "learner.reset") == 0


@pytest.mark.soak
def test_full_disk_defers_uploads_and_loses_nothing(small_run: SmallRun) -> None:
    run_with_fault(small_run, "disk-full", seconds=20.0)  # the broker starts again first, which takes a while
    refused = [one.get("code") for one in small_run.events("broker") if one["event"] == "message.refused"]
    assert "retry-after" in refused


@pytest.mark.soak
def test_a_corrupted_payload_does_not_stop_the_run(small_run: SmallRun) -> None:
    report = run_with_fault(small_run, "corrupt")
    assert len(report["damaged_on_purpose"]) == 1


def test_chaos_command_attaches_to_a_run_and_refuses_invalid_plans(small_run: SmallRun, tmp_path: Path) -> None:
    process = small_run.begin(*FLAGS, "--outers=2", "--log-level=debug", "--step-seconds=0.2")
    small_run.wait_for(process, lambda: small_run.count("broker", "round.committed") >= 4, "round 4")
    holder = next(one["outer"] for one in small_run.events("broker") if one["event"] == "outer.leased")
    plan = write_plan(
        tmp_path / "plan.toml",
        {"at": 0.0, "kind": "kill", "process": holder},
        {"at": 0.5, "kind": "kill", "process": "us-0"},
    )
    report = small_run.ask("chaos", plan, "--run-dir", small_run.run_dir)
    assert unmet(report) == [], "every guarantee can be checked during the run"
    assert [one["targets"] for one in report["faults"]] == [[holder], ["us-0"]]
    assert report["fail_overs"][0]["heir"] in {"outer", "outer-2"}
    assert report["fail_overs"][0]["committed_seconds"] > 0

    links = write_plan(tmp_path / "links.toml", {"at": 0.0, "kind": "reset"})
    refused = small_run.isles("chaos", links, "--run-dir", small_run.run_dir)
    assert (refused.returncode, "isles up --chaos PLAN" in refused.stderr) == (2, True)
    unknown_plan = write_plan(tmp_path / "nobody.toml", {"at": 0.0, "kind": "kill", "process": "us-7"})
    unknown = small_run.isles("chaos", unknown_plan, "--run-dir", small_run.run_dir)
    assert unknown.returncode == 2
    assert "it has broker, outer, outer-2, us-0, eu-0" in unknown.stderr
    found = small_run.ask("check", small_run.run_dir, "--no-replay")
    assert [one["promise"] for one in unmet(found)] == ["the tape replays bit by bit"]
    assert (found["is_going_on"], any(one["at_end"] for one in found["findings"])) == (True, True)
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=WAIT_SECONDS)
    gone = small_run.isles("chaos", plan, "--run-dir", small_run.run_dir)
    assert (gone.returncode, "no `isles up` is running" in gone.stderr) == (2, True)


def test_plan_with_an_unknown_region_is_refused(small_run: SmallRun) -> None:
    plan = write_plan(small_run.run_dir.with_name("plan.toml"), {"at": 0.0, "kind": "cut", "region": "asia"})
    refused = small_run.isles("up", "--run-dir", small_run.run_dir, *FLAGS, f"--chaos={plan}")
    assert refused.returncode == 2
    assert "there is no region asia" in refused.stderr
    assert "it has eu, us" in refused.stderr
    assert small_run.events("up") == []


@pytest.mark.soak
def test_plan_with_every_fault_kind_passes_the_audit(small_run: SmallRun) -> None:
    of_worker: dict[str, Any] = {"process": "us-0", "seconds": 3.0}
    targets: dict[str, dict[str, Any]] = {
        "cut": {"region": "eu", "seconds": 3.0},
        "disk-full": {"seconds": 3.0},
        "kill": {"process": "us-0"},
    }
    faults = [
        {"at": 5.0 * n, "kind": kind, **targets.get(kind, {} if kind in MOMENTARY_KINDS else of_worker)}
        for n, kind in enumerate([*sorted(KINDS.keys() - {"kill-all"}), "kill-all"])
    ]
    plan = write_plan(small_run.run_dir.with_name("plan.toml"), *faults)
    process = small_run.begin(*FLAGS, "--relays", f"--chaos={plan}")

    def is_over() -> bool:
        num_started = small_run.count("chaos", "fault.injected") + small_run.count("chaos", "fault.skipped")
        return process.poll() is not None or num_started == len(faults)

    small_run.wait_for(process, is_over, "all faults")
    seen = small_run.count("broker", "round.committed")
    has_progressed = lambda: process.poll() is not None or small_run.count("broker", "round.committed") >= seen + 4  # noqa: E731
    small_run.wait_for(process, has_progressed, "rounds after the last fault")
    if process.poll() is None:
        process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=WAIT_SECONDS)
    report = json.loads((small_run.run_dir / "chaos.json").read_text(encoding="utf-8"))
    assert report["is_kept"], out + err
    assert [one["failure"] for one in report["faults"]] == [""] * len(report["faults"])
    is_lost = any(digest[:12] in err for digest in report["damaged_on_purpose"])
    assert process.returncode == (1 if is_lost else 130), out + err


@pytest.mark.soak
def test_unrecoverable_payload_ends_the_run_with_one_error(small_run: SmallRun) -> None:
    process = small_run.begin(*FLAGS)
    small_run.wait_for(process, lambda: small_run.count("broker", "round.committed") >= 4, "round 4")
    for path in (small_run.run_dir / "store" / "blobs").iterdir():
        path.write_bytes(bytes(path.stat().st_size))
    starts = [one["pid"] for one in small_run.events("up") if one.get("child") == "outer"]
    os.kill(starts[-1], signal.SIGKILL)
    out, err = process.communicate(timeout=WAIT_SECONDS)
    assert process.returncode == 1, out + err
    (message,) = [line for line in err.splitlines() if line.startswith("isles: ")]
    assert "outer cannot run (exit code 6, 3 times)" in message
    assert "cannot be merged any more" in message
    assert small_run.count("outer", "recovery.failed") <= 12, "three outers try twice for two fragments"


def test_audit_passes_after_a_crash_and_detects_a_forged_log(small_run: SmallRun) -> None:
    process = small_run.begin(*FLAGS)
    small_run.wait_for(process, lambda: small_run.count("broker", "round.committed") >= 8, "round 8")
    small_run.kill_everything(process)
    before = {one["version"] for one in small_run.events("broker") if one["event"] == "round.committed"}
    process = small_run.start()
    small_run.wait_for(process, lambda: small_run.count("up", "process.started") == 2, "the second start")
    rounds = small_run.count("broker", "round.committed")
    small_run.wait_for(process, lambda: small_run.count("broker", "round.committed") >= rounds + 4, "new rounds")
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=WAIT_SECONDS)
    found = small_run.ask("check", small_run.run_dir)
    assert unmet(found) == []
    assert max(one["version"] for one in small_run.events("broker") if one["event"] == "round.committed") > max(before)

    accepted = next(one for one in small_run.events("broker") if one["event"] == "contribution.accepted")
    with (small_run.run_dir / "logs" / "broker.jsonl").open("a", encoding="utf-8") as file:
        file.write(json.dumps({**accepted, "number": 12345}) + "\n")
    result = small_run.isles("check", small_run.run_dir, "--json", "--no-replay")
    assert result.returncode == 1
    (broken,) = [one for one in json.loads(result.stdout)["findings"] if one["verdict"] == "broken"]
    assert "12345 was accepted and then lost" in broken["text"]
