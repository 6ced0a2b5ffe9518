"""The supervisor's messages about learners that join and leave."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from isles.ops.follow.event_command import EventCommand
from isles.ops.follow.finalize import STATUS_SECONDS, Finalizer
from isles.ops.follow.follower import Follower
from isles.ops.follow.live import ProgressView, SilentDisplay
from isles.ops.launcher.restart_policy import RestartPolicy, Tick
from isles.ops.launcher.script import WorkerScript
from isles.ops.launcher.supervisor import ProcessSettings, Signals, Supervisor
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.monitor.loss_curve import LossCurve
from isles.ops.monitor.view_builder import ViewBuilder
from isles.ops.run_dir import RunFolder, State
from isles.ops.terminal.faults import FaultProgress
from isles.proto.client.protocol import Refused
from isles.proto.messages import LearnerActivity, LearnerInfo, ReportInfo, RunState, Status, Telemetry
from isles.proto.observability.logs import ListLogger
from isles.proto.run.record import Budget
from isles.proto.runtime.clock import ManualClock


class Harness:
    """A supervisor of one worker that was started at second 100; nothing runs."""

    def __init__(self, folder: Path) -> None:
        self.clock = ManualClock(100.0)
        policy = RestartPolicy.of([("us-0", "worker")], drain_seconds=1.0, stall_seconds=0.0)
        policy.start(self.clock.now())
        self.view = ProgressView(folder, Budget(rounds=1), policy.children, {"us-0": "us"}, started_at=100.0)
        poller: Any = SimpleNamespace(
            view=None, status=None, status_at=None, reports=(), curve=LossCurve(), refusal=None
        )
        events, logger = EventCommand((), RunFolder(folder), self.clock), ListLogger()
        self.follower = Follower(
            RunFolder(folder), poller, self.view, SilentDisplay(), events=events, logger=logger, clock=self.clock
        )
        self.supervisor = Supervisor(
            policy,
            ProcessSettings({"us-0": []}, {}),
            self.follower,
            faults=self,
            folder=RunFolder(folder),
            state=State(),
            logger=logger,
            clock=self.clock,
            signals=Signals(),
        )
        self.messages = ["fault 1 of 2: kill us-0"]

    def new_messages(self) -> list[str]:
        messages, self.messages = self.messages, []
        return messages

    def shown(self) -> FaultProgress:
        return FaultProgress(2, 1, next_at=200.0)

    def observe(self, *, seen_at: float, is_live: bool = True, learner: str = "us-0") -> list[str]:
        """Return the notes about a learner that the broker last saw at this time."""
        info = LearnerInfo(
            learner=learner,
            region="us",
            incarnation="cd" * 8,
            is_live=is_live,
            last_seen_unix=self.clock.unix() - self.clock.now() + seen_at,
            steps=0,
            tokens=0,
            tokens_per_second=0.0,
            step_seconds=0.0,
        )
        self.view.events.clear()
        status = Status(run="r", broker_incarnation="ab" * 8, uptime_seconds=1, progress=0.0, learners=(info,))
        telemetry = Telemetry(learners=(LearnerActivity(learner=learner, presence="active" if is_live else "silent"),))
        self.supervisor._poller.view = ViewBuilder("here").build(status.changed(telemetry=telemetry))
        self.follower._note_changes(status)
        return [text for _, text in self.view.events]


@pytest.fixture
def harness(tmp_path: Path) -> Harness:
    return Harness(tmp_path)


def test_lease_of_an_earlier_start_is_not_a_join(harness: Harness) -> None:
    harness.clock.advance(1.0)
    assert harness.observe(seen_at=99.0) == []
    assert harness.observe(seen_at=99.0, is_live=False) == []
    harness.clock.advance(4.0)
    assert harness.observe(seen_at=104.0) == ["us-0 joined"]
    assert harness.observe(seen_at=104.0) == []
    assert harness.observe(seen_at=104.0, is_live=False) == ["us-0 is silent"]


def test_metrics_of_earlier_starts_are_not_shown(harness: Harness) -> None:
    harness.clock.advance(5.0)
    began_unix = harness.clock.unix() - 5.0
    harness.supervisor._poller.reports = tuple(
        ReportInfo(
            seq=seq, name="validation_loss", value=float(seq), versions={}, reporter="e", unix=began_unix + seconds
        )
        for seq, seconds in ((1, -1000.0), (2, -1.0), (3, 4.0))
    )
    assert harness.observe(seen_at=99.0) == ["validation loss 3.0000 before training"]


def test_a_worker_that_ended_by_itself_has_finished(harness: Harness) -> None:
    harness.clock.advance(5.0)
    assert harness.observe(seen_at=104.0) == ["us-0 joined"]
    harness.supervisor._policy.children["us-0"].is_done = True
    assert harness.observe(seen_at=104.0, is_live=False) == ["us-0 has finished"]


@pytest.mark.parametrize(("final_versions", "is_live"), [((), True), ((3,), False)])
def test_a_script_that_holds_the_final_model_has_left_although_it_is_connected(harness, final_versions, is_live):
    harness.supervisor._processes = ProcessSettings({"us-0": []}, {}, script=WorkerScript(["true"], {}, {}))
    harness.supervisor._poller.status_asked_at = 100.0
    harness.observe(seen_at=100.0)
    status = harness.supervisor._poller.view.status
    status = status.changed(
        learners=(status.learners[0].changed(is_draining=True),),
        run_state=RunState(budget=Budget(rounds=1), final_versions=final_versions),
    )
    [observed] = harness.supervisor._observations(status)
    assert observed.is_live == {"us-0": is_live}


def test_external_worker_is_announced(harness: Harness) -> None:
    harness.clock.advance(1.0)
    assert harness.observe(seen_at=99.0, learner="guest") == []
    assert harness.observe(seen_at=100.5, learner="guest") == ["guest joined"]


def test_restart_within_the_lease_is_not_a_departure(harness: Harness) -> None:
    harness.clock.advance(10.0)
    assert harness.observe(seen_at=109.0) == ["us-0 joined"]
    harness.supervisor._policy.children["us-0"].started_at = 110.0
    assert harness.observe(seen_at=109.0) == []


def test_refusal_is_shown_once_and_explains_the_stall(harness: Harness) -> None:
    harness.supervisor._policy.stall_seconds = 60.0
    harness.supervisor._poller.refusal = Refused("denied", "the key of operator operator was revoked")
    for _ in range(2):
        harness.supervisor._show()
    message = "the broker refused `isles up` (denied): the key of operator operator was revoked"
    assert [text for _, text in harness.view.events if "refused" in text] == [message]
    for _ in range(61):
        harness.clock.advance(1.0)
        harness.supervisor._policy.handle(Tick(), harness.clock.now())
    assert harness.supervisor._policy.text.endswith(message)


def test_launcher_suspension_extends_the_final_status_timeout(tmp_path: Path) -> None:
    poller: Any = SimpleNamespace(status=None, status_asked_at=0.0)
    finalizer = Finalizer(RunFolder(tmp_path), poller, BrokerEndpoint("tcp://there:7700"), {}, 100.0, has_failed=False)
    assert finalizer.poll(104.0) is None
    assert finalizer.poll(4000.0) is None
    seconds = [second for second in range(4000, 4100) if finalizer.poll(float(second)) is not None]
    assert seconds[0] == 4000 + STATUS_SECONDS - 4


def test_faults_are_noted_once_and_their_progress_is_shown(harness: Harness) -> None:
    harness.supervisor._show()
    harness.supervisor._show()
    assert [text for _, text in harness.view.events] == ["fault 1 of 2: kill us-0"]
    assert harness.view.faults == FaultProgress(2, 1, next_at=200.0)


def test_each_child_gets_its_local_rank(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    ranks: list[str] = []

    def start(command: list[str], *, output: Path, environment: dict[str, str]) -> Any:
        ranks.append(environment["LOCAL_RANK"])
        return SimpleNamespace(pid=1)

    monkeypatch.setattr("isles.ops.launcher.supervisor.ChildProcess", start)
    commands = {"broker": ["broker"], "evaluator": ["evaluate"]}
    commands |= {name: ["worker"] for name in ("us-0", "us-1", "eu-0")}
    harness.supervisor._processes = ProcessSettings(commands, {})
    for child in ("eu-0", "us-0", "us-1", "eu-0", "evaluator"):
        harness.supervisor._start(child)
    assert ranks == ["2", "0", "1", "2", "3"]


def test_the_epoch_of_all_sites_is_adopted_from_a_record_that_was_read_after_the_wait(tmp_path):
    def record(tokens):
        return SimpleNamespace(budget=Budget(tokens=tokens), tokens_per_epoch=tokens)

    follower, requests = Harness(tmp_path).follower, []
    follower.view.tokens_per_epoch = 100
    follower.poller.record, follower.poller.ask_record = record(100), lambda: requests.append("record")
    follower._follow_epoch(Budget(tokens=100), is_waiting=True)
    assert (follower.is_epoch_open, requests) == (True, [])
    follower._follow_epoch(Budget(tokens=250), is_waiting=False)
    assert (follower.is_epoch_open, requests) == (True, ["record"])
    follower.poller.record = record(250)
    follower._follow_epoch(Budget(tokens=250), is_waiting=False)
    assert (follower.is_epoch_open, requests) == (False, ["record"])
    assert follower.view.tokens_per_epoch == RunFolder(tmp_path).read_epoch_size() == 250
