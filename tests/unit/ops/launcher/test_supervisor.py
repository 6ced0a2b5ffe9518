"""The supervisor's messages about learners that join and leave."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from isles.ops.launcher.finalize import STATUS_SECONDS, Finalizer
from isles.ops.launcher.live import SilentDisplay, View
from isles.ops.launcher.restart_policy import RestartPolicy, Tick
from isles.ops.launcher.supervisor import Signals, Supervisor
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.monitor.loss_curve import LossCurve
from isles.ops.run_dir import RunFolder, State
from isles.ops.terminal.faults import FaultProgress
from isles.proto.client.protocol import Refused
from isles.proto.messages import LearnerInfo, ReportInfo, Status
from isles.proto.observability.logs import ListLogger
from isles.proto.run_record import Budget
from isles.proto.runtime.clock import ManualClock


class House:
    """A supervisor of one worker that was started at second 100; nothing runs."""

    def __init__(self, folder: Path) -> None:
        self.clock = ManualClock(100.0)
        supervision = RestartPolicy.of([("us-0", "worker")], drain_seconds=1.0, stall_seconds=0.0)
        supervision.start(self.clock.now())
        self.view = View(folder, Budget(rounds=1), supervision.children, {"us-0": "us"}, started_at=100.0)
        watch: Any = SimpleNamespace(status=None, status_at=None, reports=(), curve=LossCurve(), refusal=None)
        self.supervisor = Supervisor(
            supervision,
            {"us-0": []},
            {},
            folder=RunFolder(folder),
            state=State(),
            watch=watch,
            view=self.view,
            display=SilentDisplay(),
            logger=ListLogger(),
            clock=self.clock,
            signals=Signals(),
            faults=self,
        )
        self.told = ["fault 1 of 2: kill us-0"]

    def new_messages(self) -> list[str]:
        told, self.told = self.told, []
        return told

    def shown(self) -> FaultProgress:
        return FaultProgress(2, 1, next_at=200.0)

    def sees(self, *, seen_at: float, is_live: bool = True, learner: str = "us-0") -> list[str]:
        """The notes about a learner that the broker last heard at this second."""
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
        self.supervisor._note_changes(status)
        return [text for _, text in self.view.events]


@pytest.fixture
def house(tmp_path: Path) -> House:
    return House(tmp_path)


def test_the_lease_of_an_earlier_start_is_no_join(house: House) -> None:
    house.clock.advance(1.0)
    assert house.sees(seen_at=99.0) == []
    assert house.sees(seen_at=99.0, is_live=False) == []
    house.clock.advance(4.0)
    assert house.sees(seen_at=104.0) == ["us-0 joined"]
    assert house.sees(seen_at=104.0) == []
    assert house.sees(seen_at=104.0, is_live=False) == ["us-0 is gone"]


def test_figures_are_told_when_they_are_reported_but_not_those_of_earlier_starts(house: House) -> None:
    house.clock.advance(5.0)
    began_unix = house.clock.unix() - 5.0
    house.supervisor._poller.reports = tuple(
        ReportInfo(
            seq=seq, name="validation_loss", value=float(seq), versions={}, reporter="e", unix=began_unix + seconds
        )
        for seq, seconds in ((1, -1000.0), (2, -1.0), (3, 4.0))
    )
    assert house.sees(seen_at=99.0) == ["validation loss 3.0000"]


def test_a_worker_that_ended_by_itself_has_finished(house: House) -> None:
    house.clock.advance(5.0)
    assert house.sees(seen_at=104.0) == ["us-0 joined"]
    house.supervisor._policy.children["us-0"].is_done = True
    assert house.sees(seen_at=104.0, is_live=False) == ["us-0 has finished"]


def test_a_worker_that_somebody_else_started_is_told_of_too(house: House) -> None:
    house.clock.advance(1.0)
    assert house.sees(seen_at=99.0, learner="guest") == []
    assert house.sees(seen_at=100.5, learner="guest") == ["guest joined"]


def test_a_worker_that_is_restarted_within_its_lease_has_not_gone(house: House) -> None:
    house.clock.advance(10.0)
    assert house.sees(seen_at=109.0) == ["us-0 joined"]
    house.supervisor._policy.children["us-0"].started_at = 110.0
    assert house.sees(seen_at=109.0) == []


def test_a_run_that_the_broker_shows_no_more_ends_with_the_brokers_sentence(house: House) -> None:
    house.supervisor._policy.stall_seconds = 60.0
    house.supervisor._poller.refusal = Refused("denied", "the key of operator operator was revoked")
    for _ in range(2):
        house.supervisor._show()
    sentence = "the broker refused `isles up` (denied): the key of operator operator was revoked"
    assert [text for _, text in house.view.events if "refused" in text] == [sentence]
    for _ in range(61):
        house.clock.advance(1.0)
        house.supervisor._policy.handle(Tick(), house.clock.now())
    assert house.supervisor._policy.text.endswith(sentence)


def test_results_are_waited_for_as_long_as_ever_though_nobody_looked(tmp_path: Path) -> None:
    watch: Any = SimpleNamespace(status=None, status_asked_at=0.0)
    conclusion = Finalizer(RunFolder(tmp_path), watch, BrokerEndpoint("tcp://there:7700"), {}, 100.0, has_failed=False)
    assert conclusion.poll(104.0) is None
    assert conclusion.poll(4000.0) is None
    seconds = [second for second in range(4000, 4100) if conclusion.poll(float(second)) is not None]
    assert seconds[0] == 4000 + STATUS_SECONDS - 4


def test_faults_are_noted_once_when_they_happen_and_shown_as_they_stand(house: House) -> None:
    house.supervisor._show()
    house.supervisor._show()
    assert [text for _, text in house.view.events] == ["fault 1 of 2: kill us-0"]
    assert house.view.faults == FaultProgress(2, 1, next_at=200.0)


def test_each_child_is_told_its_place_on_the_machine_by_which_it_takes_a_gpu(
    house: House, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[str] = []

    def begin(command: list[str], *, output: Path, environment: dict[str, str]) -> Any:
        told.append(environment["LOCAL_RANK"])
        return SimpleNamespace(pid=1)

    monkeypatch.setattr("isles.ops.launcher.supervisor.ChildProcess", begin)
    house.supervisor._commands = {"broker": ["broker"], "evaluator": ["evaluate"]}
    house.supervisor._commands |= {name: ["worker"] for name in ("us-0", "us-1", "eu-0")}
    for child in ("eu-0", "us-0", "us-1", "eu-0", "evaluator"):
        house.supervisor._start(child)
    assert told == ["2", "0", "1", "2", "3"]
