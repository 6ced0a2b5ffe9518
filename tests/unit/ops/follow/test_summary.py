"""Computation of the run summary."""

from typing import Any

import pytest
from rich.console import Console

from isles.ops.follow.summary import (
    LOSSES_MAX,
    chosen_evenly,
    summarise,
)
from isles.ops.follow.summary_text import render_summary
from isles.ops.monitor.loss_curve import LossCurve
from isles.ops.monitor.view import Point
from isles.ops.monitor.wire_bits import bits_down, bits_up
from isles.proto.messages import Bill, LearnerInfo, RegionBill, ReportInfo, Status, Telemetry, Totals, VersionInfo

KEYS = {
    "status", "tokens_produced", "tokens_merged", "rounds_committed", "wall_seconds", "val_loss_first",
    "val_loss_last", "participation_mean", "staleness_mean", "fraction_mean", "bytes_up", "bytes_down",
    "bits_per_parameter_up", "bits_per_parameter_down", "contributions", "restarts", "corpus_digest",
}  # fmt: skip


TRAINED: dict[str, Any] = {"task": "gpt", "num_fragments": 2}


def report(seq: int, value: float, *versions: int, name: str = "validation_loss") -> ReportInfo:
    return ReportInfo(
        seq=seq, name=name, value=value, versions=dict(enumerate(versions)), tokens=100.0 * seq, reporter="e", unix=1.0
    )


@pytest.fixture
def status() -> Status:
    """Two fragments, 1,000 parameters; ten contributions of 250 bytes each, four updates of 125."""
    return Status(
        run="demo",
        broker_incarnation="ab" * 8,
        uptime_seconds=3.0,
        progress=1.0,
        num_parameters=1000,
        learners=(
            LearnerInfo(learner="us-0", region="us", incarnation="cd" * 8, is_live=True, last_seen_unix=10.0),
        ),
        fragments=tuple(VersionInfo(fragment=n, version=2, parameters_digest="0" * 64) for n in range(2)),
        num_pending={0: 1},
        totals=Totals(
            rounds_committed=4, tokens_merged=99.6, tokens_produced=100, merged=8, rejected=1, expired=2,
            participation_mean=2.0, fraction_mean=0.5, staleness_mean=0.1,
            bytes_up=2500, bytes_down=7, update_bytes=500,
        ),
    )  # fmt: skip


def test_bits_count_the_payload_of_one_parameter_in_one_direction(status: Status) -> None:
    assert bits_up(status) == 8 * 2500 / (10 * 500)
    assert bits_down(status) == 8 * 500 / (4 * 500)


def test_bits_of_a_run_without_any_contribution_are_zero(status: Status) -> None:
    empty = status.model_copy(update={"totals": Totals(), "num_pending": {}, "num_parameters": 0})
    assert (bits_up(empty), bits_down(empty)) == (0.0, 0.0)


def test_summary_has_the_documented_fields(status: Status) -> None:
    made = summarise(
        status,
        LossCurve.of([report(1, 5.5, 0, 0), report(2, 2.0, 2, 2)]),
        ended="finished",
        text="done",
        wall_seconds=12.34567,
        restarts={"outer": 2, "us-0": 0},
        task="gpt",
        num_fragments=2,
        corpus_digest="ff",
    ).model_dump()
    assert made.keys() >= KEYS
    assert (made["status"], made["tokens_merged"], made["tokens_produced"]) == ("finished", 100, 100)
    assert (made["val_loss_first"], made["val_loss_last"], made["wall_seconds"]) == (5.5, 2.0, 12.346)
    assert made["contributions"] == {"merged": 8, "rejected": 1, "expired": 2}
    assert (made["restarts"], made["restarts_by_process"]) == (2, {"outer": 2})
    assert [loss["value"] for loss in made["losses"]] == [5.5, 2.0]


def test_summary_without_a_status() -> None:
    made = summarise(
        None, LossCurve(), ended="failed", text="no broker", wall_seconds=1.0, restarts={"broker": 7}, **TRAINED
    )
    assert (made.status, made.text, made.restarts, made.rounds_committed) == ("failed", "no broker", 7, 0)


@pytest.mark.parametrize(("of_parameters", "has_buffers"), [(2, False), (1, True)])
def test_the_fragment_of_buffers_is_not_counted_among_those_of_parameters(
    of_parameters: int, has_buffers: bool, status: Status
) -> None:
    made = summarise(
        status,
        LossCurve(),
        ended="finished",
        text="",
        wall_seconds=1.0,
        restarts={},
        task="gpt",
        num_fragments=of_parameters,
    )
    assert (made.num_fragments, made.has_buffers) == (of_parameters, has_buffers)


def test_a_long_curve_is_thinned_but_keeps_its_ends(status: Status) -> None:
    reports = [report(n + 1, 5.0 - n / 1000, n, n) for n in range(1000)]
    made = summarise(status, LossCurve.of(reports), ended="finished", text="", wall_seconds=1.0, restarts={}, **TRAINED)
    assert len(made.losses) == LOSSES_MAX
    assert (made.losses[0].value, made.losses[-1].value) == (5.0, reports[-1].value)


def test_few_values_are_all_kept() -> None:
    assert chosen_evenly([1, 2, 3], 3) == [1, 2, 3]


@pytest.mark.parametrize("num_missed", [0, 40])
def test_missed_examples_are_shown_if_there_are_any(status, num_missed):
    status = status.changed(totals=status.totals.changed(examples_missed=num_missed))
    summary = summarise(status, LossCurve(), ended="finished", text="", wall_seconds=1, restarts={}, **TRAINED)
    console = Console(width=200, record=True)
    console.print(render_summary(summary))
    assert (f"about {num_missed} examples of an epoch" in console.export_text()) == bool(num_missed)


@pytest.mark.parametrize(("tokens", "loss"), [(50.0, None), (99.6, 2.5)])
def test_after_the_evaluator_failed_only_a_loss_of_the_final_parameters_is_the_last(status, tokens, loss):
    curve = LossCurve.of([report(1, 2.5, 1, 1).model_copy(update={"tokens": tokens})])
    ending = {"ended": "finished", "text": "", "wall_seconds": 1, "restarts": {}}
    summary = summarise(status, curve, **ending, **TRAINED, warnings=["it [failed]"], has_lost_evaluator=True)
    assert (summary.val_loss_last, summary.losses[-1].value) == (loss, 2.5)
    console = Console(width=200, record=True)
    console.print(render_summary(summary))
    text = console.export_text()
    assert "warning: it [failed]" in text
    assert ("unknown for the final model; it was 2.500 at 50 tokens" in text) == (loss is None)


def billed(status, bill, curve=None, history=()):
    """Return the summary of a run with this bill, and its text on one line."""
    ending = {"ended": "finished", "text": "", "wall_seconds": 65, "restarts": {}, "training_seconds": history}
    summary = summarise(status.changed(telemetry=Telemetry(bill=bill)), curve or LossCurve(), **ending, **TRAINED)
    console = Console(width=200, record=True)
    console.print(render_summary(summary))
    return summary, " ".join(console.export_text().split())


REGIONS = (
    RegionBill(region="eu", worker_seconds=30, bytes_up=2000, bytes_down=10_000),
    RegionBill(region="us", worker_seconds=7200, bytes_up=3000, bytes_down=20_000),
)


def test_a_run_that_was_not_validated_before_training_shows_only_its_last_loss(status):
    assert "validation loss 2.500 nats" in billed(status, None, LossCurve.of([report(1, 2.5, 1, 1)]))[1]


def test_the_bill_is_shown_by_region(status):
    _, text = billed(status, Bill(training_seconds=25, regions=REGIONS))
    assert "training time 25 s without the start worker time 2.0 h over all workers (eu 30 s, us 2.0 h)" in text
    assert "5 kB of payload left the regions (eu 2 kB, us 3 kB), 30 kB left the broker" in text


@pytest.mark.parametrize("seconds", [0, 25])
def test_a_run_that_is_older_than_its_bill_shows_what_is_known(status, seconds):
    bill = Bill(training_seconds=seconds, regions=REGIONS, is_partial=True)
    summary, text = billed(status, bill, LossCurve.of([report(1, 2.5, 1, 1)]))
    assert "2.5 kB of payload up, 7 B down" in text
    assert ("25 s without the start; only since the upgrade" in text) == ("worker time" in text) == bool(seconds)
    assert summary.losses[0].training_seconds is None


def test_a_loss_has_the_time_at_which_its_weights_were_merged(status):
    reports = [report(seq, 2.5, seq, seq).changed(tokens=tokens) for seq, tokens in enumerate((0, 20, 40, 70, 99.6))]
    # The first round takes 4 s, and no round comes between 6 and 20 s.
    history = [Point(0, tokens, seconds) for tokens, seconds in ((0, 2), (0, 4), (40, 6), (40, 20), (80, 22))]
    summary, _ = billed(status, Bill(training_seconds=25), LossCurve.of(reports), history)
    assert [one.training_seconds for one in summary.losses] == [0, 5, 6, 21.5, 25]
