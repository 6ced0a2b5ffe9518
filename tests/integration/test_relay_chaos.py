"""Relays are killed, frozen, cut off and lose their disks. Their regions keep training, and no work is lost."""

from __future__ import annotations

import json
import signal
from typing import TYPE_CHECKING, Any, Final

import pytest

from support.platforms import needs_linux
from support.wait import WAIT_SECONDS

if TYPE_CHECKING:
    from tests.integration.conftest import SmallRun

FLAGS: Final = ("--workers=us=1,eu=1", "--relays", "--rounds=100000", "--no-has-evaluator", "--step-seconds=0.05")
CUT_SECONDS: Final = 10.0
"""Long enough for a relay to report its link as lost, plus some rounds."""
FAULTS: Final = (
    f'at = 0.0\nkind = "cut"\nregion = "us"\nseconds = {CUT_SECONDS}',
    f'at = {CUT_SECONDS + 1}\nkind = "freeze"\nprocess = "relay-eu"\nseconds = 4.0',
    f'at = {CUT_SECONDS + 6}\nkind = "kill"\nprocess = "relay-us"',
    f'at = {CUT_SECONDS + 6}\nkind = "disk-lost"\nprocess = "relay-eu"',
)
"""No fault targets a process that an earlier one killed, since a restart is slow on a loaded machine."""

pytestmark = [needs_linux, pytest.mark.long, pytest.mark.timeout(600)]


def has_recovered(run: SmallRun, seen: int) -> bool:
    """Return whether both workers contributed and rounds were committed after the first `seen` broker events."""
    later = run.events("broker")[seen:]
    learners = {one["learner"] for one in later if one["event"] == "contribution.accepted"}
    return {"us-0", "eu-0"} <= learners and sum(one["event"] == "round.committed" for one in later) >= 4


@pytest.mark.soak  # relay/test_region.py kills relays and cuts their links too
def test_relay_faults_lose_no_work(small_run: SmallRun) -> None:
    plan = small_run.run_dir.with_name("plan.toml")
    plan.write_text("".join(f"[[fault]]\n{fault}\n" for fault in FAULTS), encoding="utf-8")
    process = small_run.begin(*FLAGS, f"--chaos={plan}")

    num_started = lambda: sum(small_run.count("chaos", f"fault.{outcome}") for outcome in ("injected", "skipped"))  # noqa: E731
    small_run.wait_for(process, lambda: num_started() == len(FAULTS), "all faults")
    seen = len(small_run.events("broker"))
    small_run.wait_for(process, lambda: has_recovered(small_run, seen), "a round of all workers after the faults")
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=WAIT_SECONDS)
    assert process.returncode == 130, out + err
    report: dict[str, Any] = json.loads((small_run.run_dir / "chaos.json").read_text(encoding="utf-8"))
    assert [one for one in report["findings"] if one["verdict"] != "holds"] == []
    assert [(one["targets"], one["failure"]) for one in report["faults"]] == [
        (["relay-us"], ""), (["relay-eu"], ""), (["relay-us"], ""), (["relay-eu"], "")
    ]  # fmt: skip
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
    plan = small_run.run_dir.with_name("plan.toml")
    plan.write_text('[[fault]]\nat = 0.0\nkind = "disk-lost"\nprocess = "relay-eu"\n', encoding="utf-8")
    report = small_run.ask("chaos", plan, "--run-dir", small_run.run_dir)
    assert (report["is_kept"], report["faults"][0]["targets"], report["faults"][0]["failure"]) == (
        True,
        ["relay-eu"],
        "",
    )
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=WAIT_SECONDS)
