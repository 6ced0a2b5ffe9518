"""Messages and display state for injected faults."""

import random

from isles.ops.chaos.descriptions import begun, happened, names, shown
from isles.ops.chaos.plan import KINDS, MOMENTARY_KINDS, WIDE_KINDS, Fault, Plan
from isles.ops.chaos.scheduler import Begun, Failed, FaultScheduler, Process, Seen
from isles.ops.terminal.faults import ActiveFault

PROCESSES = (
    Process("broker", "broker", "", 1),
    Process("us-0", "worker", "us", 2),
    Process("us-1", "worker", "us", 3),
)


def scheduler(*faults: Fault) -> FaultScheduler:
    made = FaultScheduler(Plan(fault=faults), random.Random(0))
    made.handle(Seen(PROCESSES), 100.0)
    made.handle(Begun(), 100.0)
    return made


def fault(kind: str, at: float = 0.0) -> Fault:
    given = {"region": "us"} if kind == "cut" else {} if kind in WIDE_KINDS else {"process": "us-0"}
    return Fault.model_validate({"at": at, "kind": kind, **given})


def test_every_timed_fault_gives_its_targets_a_state() -> None:
    for kind in KINDS:
        active = shown(scheduler(fault(kind), fault("kill", 50.0))).active
        if kind in MOMENTARY_KINDS:
            assert active == ()
            continue
        (one,) = active
        assert one.text.startswith(f"fault 1 of 2: {kind}")
        assert one.state
        assert one.processes <= {process.name for process in PROCESSES}
        assert one.processes


def test_a_region_is_named_instead_of_its_workers() -> None:
    found = scheduler(fault("cut"))
    assert happened(found.injections[1], 1) == "fault 1 of 1: cut us for 15 s"
    assert shown(found).active == (ActiveFault("fault 1 of 1: cut us", 115.0, frozenset({"us-0", "us-1"}), "cut off"),)


def test_run_wide_fault_shows_details_instead_of_targets() -> None:
    assert happened(scheduler(fault("kill-all")).injections[1], 1) == "fault 1 of 1: kill-all"
    text = happened(scheduler(fault("corrupt")).injections[1], 1, "bit 0 of byte 7 of blob 0123456789ab")
    assert text == "fault 1 of 1: corrupt (bit 0 of byte 7 of blob 0123456789ab)"


def test_skipped_fault_shows_its_reason() -> None:
    found = scheduler(fault("kill"))
    found.handle(Failed(1, "it had ended already"), 100.0)
    assert happened(found.injections[1], 1) == "fault 1 of 1 is skipped: kill us-0: it had ended already"


def test_absent_target_is_still_named() -> None:
    found = scheduler(Fault(at=0.0, kind="kill", process="eu-7"))
    assert "kill eu-7: no such process was running" in happened(found.injections[1], 1)


def test_long_name_list_is_truncated() -> None:
    assert names([]) == ""
    assert names(["a", "b"]) == "a, b"
    assert names(list("abcdef")) == "a, b, c, d and 2 more"


def test_next_fault_is_announced() -> None:
    waiting = FaultScheduler(Plan(fault=(fault("kill", 3.0),)), random.Random(0))
    assert (shown(waiting).num_begun, shown(waiting).next_at, shown(waiting).is_over) == (0, None, False)
    assert begun(waiting.plan) == "the fault plan starts: 1 fault within 3.0 s"
    assert begun(Plan()) == "the plan has no faults"
    waiting.handle(Begun(), 100.0)
    assert shown(waiting).next_at == 103.0
