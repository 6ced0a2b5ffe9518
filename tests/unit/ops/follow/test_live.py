"""The live display, progress lines and the final summary."""

import io
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from isles.ops.follow.live import (
    LINE_SECONDS,
    LineDisplay,
    LiveDisplay,
    LoggedWarning,
    ProgressView,
    SilentDisplay,
    child_state,
    make_display,
    progress_line,
    render,
)
from isles.ops.follow.summary import Contributions, summarise
from isles.ops.follow.summary_text import render_summary
from isles.ops.monitor.loss_curve import LossCurve
from isles.ops.monitor.view_builder import ViewBuilder
from isles.ops.processes.child import Child
from isles.ops.terminal.faults import ActiveFault, FaultProgress
from isles.proto.messages import (
    LearnerActivity,
    LearnerInfo,
    LeaseInfo,
    ReportInfo,
    Status,
    Telemetry,
    Totals,
    VersionInfo,
)
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget

TRAINED: dict[str, Any] = {"task": "gpt", "num_fragments": 1}


def report(seq: int, value: float) -> ReportInfo:
    return ReportInfo(seq=seq, name="validation_loss", value=value, versions={0: seq - 1}, reporter="e", unix=1.0)


LEARNER = LearnerInfo(
    learner="us-0",
    region="us",
    incarnation="cd" * 8,
    is_live=True,
    last_seen_unix=1000.0,
    steps=77,
    tokens=9,
    tokens_per_second=4321.0,
    step_seconds=0.25,
)


def run_view(status):
    return ViewBuilder("here").build(status)


def learner_view(presence="active", *, is_live=True):
    status = Status(
        run="demo", broker_incarnation="ab" * 8, uptime_seconds=3, progress=0.25, unix=1002.0,
        learners=(LEARNER.changed(is_live=is_live),),
        telemetry=Telemetry(learners=(LearnerActivity(learner="us-0", presence=presence),)),
    )  # fmt: skip
    return run_view(status).learners[0]


@pytest.fixture
def view() -> ProgressView:
    """Forty seconds into a run."""
    children = {
        "broker": Child("broker", "broker", is_running=True),
        "us-0": Child("us-0", "worker", is_running=True, started_at=10.0, num_restarts=2),
    }
    status = Status(
        run="demo",
        broker_incarnation="ab" * 8,
        uptime_seconds=3,
        progress=0.25,
        unix=1001.0,
        leases=(LeaseInfo(fragment=0, holder="outer", epoch=1, expires_seconds=5.0),),
        num_parameters=1000,
        learners=(LEARNER,),
        fragments=(VersionInfo(fragment=0, version=3, parameters_digest="0" * 64),),
        totals=Totals(
            rounds_committed=3,
            tokens_merged=250_000,
            tokens_produced=260_000,
            merged=6,
            bytes_up=3000,
            update_bytes=1500,
            participation_mean=2.0,
        ),
    )
    made = ProgressView(Path("runs/x"), Budget(tokens=1_000_000), children, {"us-0": "us"}, started_at=10.0)
    made.run, made.status_at, made.unix, made.phase = run_view(status), 50.0, 1001.0, "training"
    made.curve = LossCurve.of([report(1, 5.5), report(2, 3.25)])
    return made


def text_of(renderable: object, width: int = 110) -> str:
    console = Console(file=io.StringIO(), width=width, force_terminal=False)
    console.print(renderable)
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


def test_a_loss_that_is_not_finite_replaces_the_last_finite_one(view: ProgressView) -> None:
    view.run = replace(view.run, not_finite=frozenset({"loss"}))
    view.curve.take([report(99, 1.0).changed(name="validation_not_finite")])
    assert "training loss not finite, validation loss not finite" in progress_line(view, 50.0)
    summary = summarise(
        view.status, view.curve, ended="failed", text="", wall_seconds=1, restarts={}, **TRAINED
    ).model_copy(update={"is_train_loss_not_finite": True, "num_parameters": 9})
    for text in (text_of(render(view, 50.0)), text_of(render_summary(summary))):
        assert "not finite" in line_of(text, "training loss")
        assert "not finite" in line_of(text, "validation loss")


def test_a_classifiers_progress_is_counted_in_examples(view: ProgressView) -> None:
    view.run = replace(view.run, token_unit="examples")
    assert "250 k of 1.00 M examples" in progress_line(view, 50.0)
    assert "4,321 examples/s" in text_of(render(view, 50.0))


def test_the_screen_shows_progress_losses_and_every_process(view: ProgressView) -> None:
    view.note(40.0, "us-0 died (signal 9), started again")
    view.run = replace(view.run, train_loss=3.125)
    text = text_of(render(view, 50.0))
    for part in (
        "demo",
        "training",
        "40 s",
        "25.0 %",
        "250 k of 1.00 M",
        "5.500 → 3.250 nats per byte",
        "training loss    3.125",
        "broker",
        "us-0",
        "4,321",
        "1.0 s ",
        "0:30  us-0 died (signal 9)",
    ):
        assert part in text, part
    assert "round" not in text
    assert "bits" not in text


def test_time_left_is_shown_while_the_estimate_is_current(view: ProgressView) -> None:
    assert "2 min 54 s left" in text_of(render(view, 50.0))  # 750,000 tokens at 4,321 a second
    view.run = replace(view.run, eta_seconds=75.0)
    assert "1 min 15 s left" in text_of(render(view, 50.0))
    assert "left" not in text_of(render(view, 59.0))  # the broker has stopped answering


def test_the_screen_fits_eighty_columns(view: ProgressView) -> None:
    assert max(map(len, text_of(render(view, 50.0), width=80).splitlines())) <= 80


def test_the_screen_before_the_run_began_shows_the_processes(view: ProgressView) -> None:
    view.run, view.phase = None, "starting"
    text = text_of(render(view, 12.0))
    assert "starting" in text
    assert "starting" in line_of(text, "us-0")


def test_stale_status_is_marked(view: ProgressView) -> None:
    assert "the broker has not answered for 9.0 s" in text_of(render(view, 59.0))


@pytest.mark.parametrize(
    ("changes", "state"),
    [
        ({}, "training"),
        ({"started_at": 51.0}, "starting"),
        ({"killed_at": 99.0}, "draining"),
        ({"is_running": False, "restart_at": 54.0}, "starts again in 4 s"),
        ({"is_running": False, "last_code": 0}, "finished"),
        ({"is_running": False, "last_code": 1}, "stopped"),
    ],
)
def test_worker_state(changes: dict[str, float], state: str) -> None:
    child = Child("us-0", "worker", is_running=True, started_at=40.0)
    for name, value in changes.items():
        setattr(child, name, value)
    assert state in child_state(child, learner_view(), 50.0, 2.0)


@pytest.mark.parametrize(
    ("presence", "is_live", "state"),
    [("silent", False, "silent"), ("silent", True, "silent"), ("joined", True, "starting"), ("left", False, "left")],
)
def test_running_worker_has_the_state_that_isles_status_shows(presence, is_live, state):
    child, learner = Child("us-0", "worker", is_running=True, started_at=40.0), learner_view(presence, is_live=is_live)
    assert learner.state == state
    assert f"]{state}[" in child_state(child, learner, 50.0, 2.0)


def test_missing_processes_are_reported_except_during_shutdown(view):
    status = view.status.changed(num_required=2, fragments=())
    view.run = run_view(status)
    assert progress_line(view, 50.0).endswith("The run is starting. Rounds wait: 1 of 2 required workers are live.")
    view.run = run_view(status.changed(uptime_seconds=100))
    assert progress_line(view, 50.0).endswith("1 warning: learners.missing")
    assert "learners.missing: Rounds wait: 1 of 2" in text_of(render(view, 50.0))
    view.phase = "draining"
    assert "learners.missing" not in progress_line(view, 50.0) + text_of(render(view, 50.0))


def test_progress_line(view: ProgressView) -> None:
    view.run = replace(view.run, train_loss=3.125, eta_seconds=75.0)
    assert progress_line(view, 50.0) == (
        "25.0 %, 250 k of 1.00 M tokens, training loss 3.125, validation loss 5.500 -> 3.250, 1 min 15 s left, "
        "1 worker, 2 restarts"
    )
    view.tokens_per_epoch = 500_000
    assert progress_line(view, 50.0).startswith("25.0 %, epoch 0.50 of 2, ")
    view.budget = Budget(rounds=12)
    assert progress_line(view, 50.0).startswith("25.0 %, 3 of 12 rounds, ")
    view.phase, view.awaited = "draining", "us-0 to submit remaining work"
    assert progress_line(view, 50.0) == "draining: waiting for us-0 to submit remaining work"
    assert "waiting for us-0 to submit remaining work" in text_of(render(view, 50.0), width=80)


def test_line_display_prints_progress_periodically_and_events_at_once(view: ProgressView) -> None:
    console = Console(file=io.StringIO(), width=200)
    display = LineDisplay(console)
    assert isinstance(console.file, io.StringIO)
    display.update(view, 50.0)
    display.update(view, 51.0)
    assert console.file.getvalue().count("\n") == 1
    view.note(52.0, "something happened")
    display.update(view, 52.0)
    display.update(view, 53.0)
    assert console.file.getvalue().splitlines()[1:] == ["  0:42  something happened"]
    display.update(view, 50.0 + LINE_SECONDS)
    assert console.file.getvalue().count("\n") == 3
    display.close()


def test_the_untrained_loss_is_not_shown_as_the_present_one(view):
    view.curve = LossCurve.of([report(1, 5.5)])
    assert "5.500" not in progress_line(view, 50.0)
    assert "5.500 before training" in text_of(render(view, 50.0))


def test_a_start_is_printed_when_it_advances_and_repeated_once_a_minute(view):
    console = Console(file=io.StringIO(), width=200)
    display, view.run, view.phase = LineDisplay(console), None, "starting"
    for second in range(10, 100):
        view.activities["us-0"] = "loading libraries" if second < 15 else "loading the model"
        display.update(view, float(second))
    assert console.file.getvalue().splitlines() == [
        "  0:00  starting: us-0 loading libraries",
        "  0:05  starting: us-0 loading the model",
        "  1:05  starting: us-0 loading the model",
    ]


def test_a_resumed_run_is_starting_without_a_warning_while_its_workers_load(view):
    view.run = run_view(view.status.changed(learners=(), uptime_seconds=100))
    assert progress_line(view, 50.0).endswith("1 warning: learners.missing")
    view.activities["us-0"] = "loading the model"
    assert progress_line(view, 50.0) == "starting: us-0 loading the model"
    text = text_of(render(view, 50.0), width=80)
    assert "loading the model" in line_of(text, "us-0")
    assert "missing" not in text


def test_a_restarting_worker_shows_its_activity_whole_and_no_old_figures(view):
    view.children["evaluator"] = Child("evaluator", "evaluator", is_running=True)
    view.activities = {"us-0": "planning memory use", "evaluator": "waiting for a worker"}
    text = text_of(render(view, 50.0), width=80)
    assert line_of(text, "us-0").split() == ["us-0", "us", "planning", "memory", "use", "2"]
    assert "…" not in text


@pytest.mark.parametrize("kind", [LineDisplay, LiveDisplay])
def test_a_notice_is_printed_once(view, kind):
    console = Console(file=io.StringIO(), width=200, force_terminal=kind is LiveDisplay)
    display = kind(console)
    view.notices.append("the run has about 9 optimizer steps")
    for now in (50.0, 70.0):
        display.update(view, now)
    display.close()
    assert console.file.getvalue().count("9 optimizer steps") == 1


def test_line_display_keeps_a_burst_of_events(view: ProgressView) -> None:
    console = Console(file=io.StringIO(), width=200)
    display = LineDisplay(console)
    display.update(view, 50.0)
    for number in range(40):
        view.note(51.0, f"worker {number} died")
    display.update(view, 51.0)
    assert isinstance(console.file, io.StringIO)
    assert console.file.getvalue().count("died") == 40
    assert text_of(render(view, 51.0)).count("died") == 5


def test_the_last_warning_is_one_line_that_fits_eighty_columns(view: ProgressView) -> None:
    assert "warning of" not in text_of(render(view, 50.0))
    view.warn(40.0, LoggedWarning("us-0", "warning", "checkpoint.failed: the disk is full"))
    view.warn(45.0, LoggedWarning("outer", "error", "process.failed: " + "no space " * 20))
    lines = text_of(render(view, 50.0), width=80).splitlines()
    assert [line for line in lines if "error of outer: process.failed: no space" in line]
    assert not [line for line in lines if "checkpoint.failed" in line]
    assert max(map(len, lines)) <= 80


FROZEN = ActiveFault("fault 3 of 12: freeze us-0", 54.0, frozenset({"us-0"}), "frozen", started_before=39.0)
FULL = ActiveFault("fault 4 of 12: disk-full", 62.0, frozenset({"broker"}), "disk full")


def line_of(text: str, begin: str) -> str:
    return next(line.strip() for line in text.splitlines() if line.strip().startswith(begin))


def test_active_fault_is_shown_beside_its_process_and_below(view: ProgressView) -> None:
    view.faults = FaultProgress(12, 4, next_at=80.0, active=(FROZEN, FULL))
    text = text_of(render(view, 50.0), width=80)
    assert "frozen, 4 s" in line_of(text, "us-0")
    assert "disk full, 12 s" in line_of(text, "broker")
    assert line_of(text, "fault 3") == "fault 3 of 12: freeze us-0 (4 s left)"
    assert line_of(text, "fault 4") == "fault 4 of 12: disk-full (12 s left)"
    assert max(map(len, text.splitlines())) <= 80


def test_restarted_process_is_not_shown_as_frozen(view: ProgressView) -> None:
    view.faults = FaultProgress(12, 3, active=(FROZEN,))
    child = view.children["us-0"]
    child.is_running, child.restart_at = False, 52.0
    assert "starts again in 2 s" in line_of(text_of(render(view, 50.0)), "us-0")
    child.is_running, child.restart_at, child.started_at = True, None, 49.9
    assert "frozen" not in line_of(text_of(render(view, 50.0)), "us-0")


@pytest.mark.parametrize(
    ("faults", "expected"),
    [
        (FaultProgress(12), "12 faults to come, once the first round is committed"),
        (FaultProgress(12, 0, next_at=53.0), "0 of 12 faults so far, the next in 3 s"),
        (FaultProgress(12, 5, next_at=49.0), "5 of 12 faults so far, the next in 0 s"),
        (FaultProgress(1, 1, is_over=True), "1 fault, all over"),
    ],
)
def test_fault_count_is_shown_between_faults(faults: FaultProgress, expected: str, view: ProgressView) -> None:
    view.faults = faults
    assert expected in text_of(render(view, 50.0))


def test_no_fault_line_without_a_plan(view: ProgressView) -> None:
    assert "fault" not in text_of(render(view, 50.0))


def test_line_display_prints_warnings_with_the_next_progress_line(view: ProgressView) -> None:
    console = Console(file=io.StringIO(), width=200)
    display = LineDisplay(console)
    display.update(view, 50.0)
    view.warn(51.0, LoggedWarning("us-0", "warning", "round.alone"))
    view.warn(52.0, LoggedWarning("us-0", "warning", "broker.lost: silent"))
    display.update(view, 53.0)
    display.update(view, 50.0 + LINE_SECONDS)
    display.update(view, 51.0 + 2 * LINE_SECONDS)
    assert isinstance(console.file, io.StringIO)
    warnings = [line for line in console.file.getvalue().splitlines() if "warning of" in line]
    assert warnings == ["  0:42  warning of us-0: broker.lost: silent (1 more in the logs)"]


def test_display_depends_on_the_console() -> None:
    assert isinstance(make_display(Console(file=io.StringIO()), is_silent=False), LineDisplay)
    assert isinstance(make_display(Console(file=io.StringIO()), is_silent=True), SilentDisplay)
    live = make_display(Console(file=io.StringIO(), force_terminal=True), is_silent=False)
    assert isinstance(live, LiveDisplay)
    live.close()


def test_summary_shows_the_results(view: ProgressView) -> None:
    assert view.status is not None
    summary = summarise(
        view.status,
        view.curve,
        ended="finished",
        text="the budget is reached",
        wall_seconds=125.0,
        restarts={"us-0": 2},
        train_loss=3.125,
        **TRAINED,
    )
    text = text_of(render_summary(summary))
    for part in (
        "Finished after 2 min 05 s: the budget is reached.",
        "5.500 → 3.250 nats per byte",
        "250 k merged of 260 k produced",
        "training loss    3.125",
        "1,000 parameters",
        "2 (us-0 2)",
    ):
        assert part in text, part
    assert "rejected" not in text
    troubled = summary.model_copy(update={"contributions": Contributions(merged=6, rejected=1)})
    assert "6 merged, 1 rejected, 0 expired" in text_of(render_summary(troubled))


@pytest.mark.parametrize(
    ("settings", "dtype", "expected"),
    [
        ({"lora_rank": 8}, "bfloat16", "a LoRA adapter of 1,000 parameters, on a frozen base model of 6.00 M"),
        ({"lora_rank": 8, "load_in_4bit": True}, "uint8", "a LoRA adapter of 1,000 parameters, on a frozen base model"),
        ({}, "float32", "1,000 parameters; 6.00 M more are frozen"),
    ],
)
def test_summary_tells_trained_from_frozen_parameters(view, settings, dtype, expected):
    specs = [TensorSpec("a", (1000,), "float32", "parameter"), TensorSpec("b", (2000, 3000), dtype, "frozen")]
    record = SimpleNamespace(manifest=Manifest.build(specs, {}, 1).to_text(), task_settings=settings)
    ending = {"ended": "finished", "text": "", "wall_seconds": 1.0, "restarts": {}}
    summary = summarise(view.status, view.curve, **ending, **TRAINED, record=record)
    assert line_of(text_of(render_summary(summary)), "trained").split(maxsplit=1)[1] == expected


def test_summary_marks_a_loss_of_earlier_parameters(view: ProgressView) -> None:
    assert view.status is not None
    for tokens_merged, is_shown in ((view.curve.points[-1].tokens, False), (view.curve.points[-1].tokens + 1000, True)):
        totals = view.status.totals.model_copy(update={"tokens_merged": tokens_merged})
        status = view.status.model_copy(update={"totals": totals})
        summary = summarise(status, view.curve, ended="finished", text="", wall_seconds=1.0, restarts={}, **TRAINED)
        assert ("the last parameters have none" in text_of(render_summary(summary))) == is_shown


def test_custom_task_loss_has_no_unit(view: ProgressView) -> None:
    assert view.status is not None
    view.task = "spirals:make"
    summary = summarise(
        view.status, view.curve, ended="finished", text="", wall_seconds=1.0, restarts={}, task=view.task,
        num_fragments=1,
    )  # fmt: skip
    for text in (text_of(render(view, 50.0)), text_of(render_summary(summary))):
        assert "5.500 → 3.250 " in text
        assert "nats" not in text


def test_summary_does_not_count_buffers_as_a_fragment(view: ProgressView) -> None:
    assert view.status is not None
    both = tuple(VersionInfo(fragment=n, version=3, parameters_digest="0" * 64) for n in range(2))
    status = view.status.model_copy(update={"fragments": both})
    summary = summarise(status, LossCurve(), ended="finished", text="", wall_seconds=1.0, restarts={}, **TRAINED)
    assert (summary.num_fragments, summary.has_buffers) == (1, True)


def test_summary_counts_earlier_starts() -> None:
    summary = summarise(
        None, LossCurve(), ended="failed", text="no broker", wall_seconds=46.0, starts=2, restarts={}, **TRAINED
    )
    assert "Failed after 46 s in 2 starts: no broker." in text_of(render_summary(summary))


def test_a_run_that_never_began_has_a_headline_only() -> None:
    summary = summarise(None, LossCurve(), ended="failed", text="no broker", wall_seconds=1.0, restarts={}, **TRAINED)
    assert text_of(render_summary(summary)).split() == ["Failed", "after", "1.0", "s:", "no", "broker."]


def test_both_displays_show_the_device(view):
    view.devices = {"us-0": "cpu (2 threads)", "us-1": "cpu (2 threads)"}
    assert line_of(text_of(render(view, 50.0)), "device").split(maxsplit=1) == ["device", "cpu (2 threads)"]
    console = Console(file=io.StringIO(), width=200)
    display = LineDisplay(console)
    display.update(view, 50.0)
    display.update(view, 51.0)
    assert console.file.getvalue().count("us-0 uses cpu (2 threads)") == 1


def test_the_line_counts_no_processes_while_the_broker_is_silent(view):
    assert " worker" in progress_line(view, 50.0)
    assert " worker" not in progress_line(view, 59.0)
    assert "the broker does not answer" in progress_line(view, 59.0)
