"""Relays are killed, frozen, cut off and lose their disks. Their regions keep training, and no work is lost."""

import json
import signal
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import pytest

from support.platforms import needs_linux
from support.wait import WAIT_SECONDS

if TYPE_CHECKING:
    from tests.integration.conftest import SmallRun

FLAGS: Final = ("--workers=us=1,eu=1", "--relays", "--rounds=100000", "--no-evaluator", "--step-seconds=0.05")
CUT_SECONDS: Final = 10.0
"""Long enough for a relay to report its link as lost, plus some rounds."""
FREEZE: Final = {"kind": "freeze", "process": "relay-eu", "seconds": 4.0}
KILL: Final = {"kind": "kill", "process": "relay-us"}
DISK_LOSS: Final = {"kind": "disk-lost", "process": "relay-eu"}
LATER_FAULTS: Final = ([FREEZE], [KILL], [DISK_LOSS], [KILL, DISK_LOSS])
"""The faults of a group happen at once, when the run has recovered from the group before."""

pytestmark = [needs_linux, pytest.mark.long, pytest.mark.timeout(600)]


def write_plan(run: SmallRun, *faults: dict[str, Any]) -> Path:
    plan, lines = run.run_dir.with_name("plan.toml"), []
    for fault in faults:
        lines += ["[[fault]]", "at = 0.0", *(f"{key} = {value!r}" for key, value in fault.items())]
    plan.write_text("\n".join(lines), encoding="utf-8")
    return plan


@pytest.mark.soak
def test_relay_faults_lose_no_work(small_run: SmallRun) -> None:
    cut = write_plan(small_run, {"kind": "cut", "region": "us", "seconds": CUT_SECONDS})
    process = small_run.begin(*FLAGS, f"--chaos={cut}")
    small_run.wait_for(process, lambda: small_run.count("relay-us", "link.restored") > 0, "the end of the cut")
    small_run.wait_for_rounds(process, "us-0", "eu-0")
    starts = Counter(["relay-us", "relay-eu"])

    def have_restarted() -> bool:
        return all(small_run.count(relay, "process.started") == count for relay, count in starts.items())

    for faults in LATER_FAULTS:
        done = small_run.ask("chaos", write_plan(small_run, *faults), "--run-dir", small_run.run_dir)["faults"]
        assert [(one["targets"], one["failure"]) for one in done] == [([one["process"]], "") for one in faults]
        assert len({one["began_unix"] for one in done}) == 1
        starts.update(one["process"] for one in faults if one is not FREEZE)
        small_run.wait_for(process, have_restarted, "the relays to restart")
        small_run.wait_for_rounds(process, "us-0", "eu-0")
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=WAIT_SECONDS)
    assert process.returncode == 130, out + err
    report: dict[str, Any] = json.loads((small_run.run_dir / "chaos.json").read_text(encoding="utf-8"))
    assert [one for one in report["findings"] if one["verdict"] != "holds"] == []
    assert [(one["targets"], one["failure"]) for one in report["faults"]] == [(["relay-us"], "")]
    assert "relayed contributions reached the broker" in out
    assert {one["child"] for one in report["restarts"]} == {"relay-us", "relay-eu"}

    assert small_run.count("relay-us", "link.lost") == small_run.count("relay-us", "link.restored") == 1
    speeds = {one["learner"]: one["steps_per_second_during"] for one in report["effects"][0]["survivors"]}
    assert speeds["us-0"] > 0, "a worker behind a cut link keeps training"
    assert small_run.count("us-0", "learner.reset") == small_run.count("eu-0", "learner.reset") == 0


@pytest.mark.soak
def test_chaos_command_targets_a_running_relay(small_run: SmallRun) -> None:
    process = small_run.begin(*FLAGS, "--workers=eu=1", "--log-level=debug")
    small_run.wait_for(process, lambda: small_run.count("broker", "round.committed") >= 4, "round 4")
    report = small_run.ask("chaos", write_plan(small_run, DISK_LOSS), "--run-dir", small_run.run_dir)
    assert (report["is_kept"], report["faults"][0]["targets"], report["faults"][0]["failure"]) == (
        True,
        ["relay-eu"],
        "",
    )
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=WAIT_SECONDS)
