"""The runner executes the scheduler's instructions and records the results."""

from pathlib import Path
from typing import Any, ClassVar

import pytest

from isles.ops.chaos import runner
from isles.ops.chaos.plan import Fault, Plan
from isles.ops.chaos.runner import Runner
from isles.ops.chaos.scheduler import Process
from isles.proto.errors import UsageError
from isles.proto.observability.logs import ListLogger
from isles.proto.runtime.clock import ManualClock


class FakeDiskFiller:
    """Records its calls."""

    def __init__(self) -> None:
        self.calls: list[str] = []

    def fill(self) -> int:
        self.calls.append("fill")
        return 5

    def free(self) -> None:
        self.calls.append("free")


class Guard:
    """Records the guarded processes."""

    guarded: ClassVar[list[int]] = []

    def __init__(self, process: Process) -> None:
        self._pid = process.pid
        self.guarded.append(self._pid)

    def close(self) -> None:
        self.guarded.remove(self._pid)


class Harness:
    """One process, one clock that moves with every sleep, and the signals that were sent."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.clock = ManualClock()
        self.logger = ListLogger()
        self.sent: list[tuple[float, str, str]] = []
        self.gone: set[str] = set()
        self.processes = (Process("us-0", "worker", "us", 1),)
        monkeypatch.setattr("isles.ops.chaos.runner.time.sleep", self.clock.advance)
        monkeypatch.setattr(runner, "send_signal", self.send)
        monkeypatch.setattr(Guard, "guarded", [])
        monkeypatch.setattr(runner, "ThawGuard", Guard)

    def send(self, process: Process, number: Any) -> None:
        if process.name in self.gone:
            raise UsageError(f"{process.name} had ended already")
        if number.name == "SIGSTOP":
            assert process.pid in Guard.guarded
        self.sent.append((round(self.clock.now(), 1), process.name, number.name))

    def find(self) -> tuple[Process, ...]:
        return self.processes

    def runner(self, *faults: dict[str, Any], **tools: Any) -> Runner:
        plan = Plan(fault=tuple(Fault(**fault) for fault in faults))
        return Runner(plan, self, logger=self.logger, clock=self.clock, **tools)


@pytest.fixture
def harness(monkeypatch: pytest.MonkeyPatch) -> Harness:
    return Harness(monkeypatch)


def test_a_plan_is_carried_out_and_recorded(harness: Harness) -> None:
    found = harness.runner(
        {"at": 1.0, "kind": "freeze", "process": "us-0", "seconds": 2.0}, {"at": 4.0, "kind": "kill"}
    )
    found.run(lambda: harness.clock.now() >= 5)
    assert [(name, number) for _, name, number in harness.sent] == [
        ("us-0", "SIGSTOP"), ("us-0", "SIGCONT"), ("us-0", "SIGKILL")
    ]  # fmt: skip
    assert [at for at, _, _ in harness.sent] == pytest.approx([6.0, 8.0, 9.0], abs=0.15)
    assert harness.logger.events() == ["fault.injected", "fault.ended", "fault.injected"]
    freeze, kill = found.records()
    assert freeze.ended_unix - freeze.began_unix == pytest.approx(2.0, abs=0.1)
    assert kill.began_unix > 1_700_000_000


def test_each_fault_is_announced_and_shown_while_active(harness: Harness) -> None:
    messages: list[tuple[float, str]] = []
    found = harness.runner(
        {"at": 1.0, "kind": "freeze", "process": "us-0", "seconds": 2.0},
        {"at": 2.0, "kind": "corrupt"},
        {"at": 4.0, "kind": "kill"},
        on_message=lambda text: messages.append((harness.clock.now(), text.partition(". Pass --run-dir")[0])),
    )
    shown = {}

    def is_ending() -> bool:
        shown[round(harness.clock.now(), 1)] = found.shown
        return False

    found.run(lambda: True, is_ending)
    assert [text for _, text in messages] == [
        "the fault plan starts: 3 faults within 4.0 s",
        "fault 1 of 3: freeze us-0 for 2 s",
        "fault 2 of 3 is skipped: corrupt: The location of the store is unknown",
        "fault 3 of 3: kill us-0",
        "the faults are over, 3 in all",
    ]
    assert [at for at, _ in messages] == pytest.approx([0.0, 1.0, 2.0, 4.0, 4.0], abs=0.15)
    (frozen,) = shown[1.5].active
    assert (frozen.text, frozen.processes, frozen.state) == ("fault 1 of 3: freeze us-0", {"us-0"}, "frozen")
    assert frozen.ends_at == pytest.approx(3.0, abs=0.15)
    assert (shown[1.5].num_begun, shown[1.5].next_at) == (1, pytest.approx(2.0, abs=0.15))
    assert shown[3.5].active == ()
    assert (found.shown.is_over, found.shown.next_at) == (True, None)


def test_faults_are_undone_when_the_run_ends(harness: Harness) -> None:
    found = harness.runner({"at": 0.0, "kind": "freeze", "seconds": 1000.0}, {"at": 50.0, "kind": "kill"})
    found.run(lambda: True, lambda: harness.clock.now() >= 3)
    assert [number for _, _, number in harness.sent] == ["SIGSTOP", "SIGCONT"]
    assert len(found.records()) == 1


def test_interrupted_plan_leaves_nothing_frozen(harness: Harness) -> None:
    def interrupt() -> bool:
        if harness.clock.now() >= 3:
            raise KeyboardInterrupt
        return False

    found = harness.runner({"at": 0.0, "kind": "freeze", "seconds": 1000.0})
    with pytest.raises(KeyboardInterrupt):
        found.run(lambda: True, interrupt)
    assert [number for _, _, number in harness.sent] == ["SIGSTOP", "SIGCONT"]


def test_fault_on_an_exited_process_is_skipped(harness: Harness) -> None:
    harness.gone.add("us-0")
    found = harness.runner({"at": 0.0, "kind": "kill"})
    found.run(lambda: True)
    assert found.records()[0].failure == "us-0 had ended already"
    assert harness.logger.events() == ["fault.skipped"]


def test_unsupported_fault_is_skipped_with_a_reason(harness: Harness) -> None:
    found = harness.runner(
        {"at": 0.0, "kind": "reset"}, {"at": 0.0, "kind": "corrupt"}, {"at": 0.0, "kind": "disk-full"}
    )
    found.run(lambda: True)
    network, blob, disk = (record.failure for record in found.records())
    assert "isles up --chaos PLAN" in network
    assert "Pass --run-dir" in blob
    assert "Pass --run-dir" in disk


def test_disk_is_filled_and_freed_and_a_blob_is_damaged(harness: Harness, tmp_path: Path) -> None:
    (tmp_path / "blobs").mkdir()
    (tmp_path / "blobs" / ("c" * 64)).write_bytes(b"abc")
    disk_filler = FakeDiskFiller()
    found = harness.runner(
        {"at": 0.0, "kind": "disk-full", "seconds": 1.0},
        {"at": 2.0, "kind": "corrupt"},
        store=tmp_path,
        disk_filler=disk_filler,
    )
    found.run(lambda: True)
    assert disk_filler.calls == ["fill", "free"]
    assert found.damaged == ["c" * 64]
    assert found.records()[0].detail == "5 bytes were taken"


def test_frozen_process_has_one_guard_until_it_resumes_or_exits(harness: Harness) -> None:
    freeze = {"kind": "freeze", "process": "us-0", "seconds": 3.0}
    harness.runner({"at": 0.0, **freeze}, {"at": 1.0, **freeze}).run(lambda: True)
    assert [number for _, _, number in harness.sent].count("SIGCONT") == 1
    assert Guard.guarded == []
    harness.gone.add("us-0")
    found = harness.runner({"at": 0.0, **freeze})
    found.run(lambda: True)
    assert found.records()[0].failure == "us-0 had ended already"
    assert Guard.guarded == []


def test_a_relay_dies_together_with_its_disk(harness: Harness, tmp_path: Path) -> None:
    harness.processes = (Process("relay-us", "relay", "us", 2),)
    (tmp_path / "relay-us" / "offers").mkdir(parents=True)
    (tmp_path / "relay-us" / "offers" / "one.offer").write_bytes(b"?")
    found = harness.runner({"at": 0.0, "kind": "disk-lost"}, relay_store=lambda relay: tmp_path / relay)
    found.run(lambda: True)
    assert [(name, number) for _, name, number in harness.sent] == [("relay-us", "SIGKILL")]
    assert list(tmp_path.iterdir()) == []
    assert found.records()[0].detail == "1 file deleted"
