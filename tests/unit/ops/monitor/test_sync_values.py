"""The sync values in effect, from a store to each place that shows them."""

import io
import json
from contextlib import closing
from dataclasses import replace

import pytest
from rich.console import Console

from isles.brokers.core.ledger import RUN_RECORD
from isles.brokers.store.index import CommitStats
from isles.brokers.store.store import Store
from isles.ops.cli import main
from isles.ops.dashboard import exporter
from isles.ops.dashboard.documents import state_document
from isles.ops.follow.summary import summarise
from isles.ops.follow.summary_text import render_summary
from isles.ops.monitor.health import automatic_cycle_seconds
from isles.ops.monitor.history import describe
from isles.ops.monitor.loss_curve import LossCurve
from isles.ops.monitor.status_json import view_as_json
from isles.ops.monitor.stored_run import read_stored_run
from isles.ops.monitor.view_builder import ViewBuilder
from isles.ops.terminal.history import sync_lines
from isles.ops.terminal.status import render_line, render_screen
from isles.proto.messages import (
    LearnerActivity,
    LearnerInfo,
    LeaseInfo,
    MergeInput,
    MergeRecord,
    Sample,
    Straggler,
    Telemetry,
    Timing,
    VersionInfo,
)
from isles.proto.rules.automatic import FIXED_BY
from isles.proto.run.features import AUTO_GRACE
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import Budget, RunRecord, SyncSettings

DIGEST, TOKEN = "0" * 64, "cd" * 8
SYNC = SyncSettings(num_fragments=1, interval_steps=9, outer_learning_rate=0.4, outer_momentum=0.3)
RECORD = RunRecord(
    run="demo", seed=1, sync=SYNC, budget=Budget(tokens=1000), manifest_digest=DIGEST, manifest="{}",
    features=tuple(FIXED_BY), bandwidth_mbit=20,
)  # fmt: skip
INPUT = MergeInput(id=ContributionId("a", 0, TOKEN, 1), digest=DIGEST, base_version=0, tokens=5, steps=5, weight=1)
FIXED = MergeRecord(
    ingredients=(INPUT,),
    fraction=1,
    merge_rule="mean",
    settings_digest=SYNC.digest,
    waited_seconds=0,
    grace_seconds=0.25,
)
EARLY = FIXED.changed(features=RECORD.features, learning_rate=1.0, momentum=0.0, interval_steps=6, interval_limit="cap")
LATE = EARLY.changed(merge_rule="whitened", learning_rate=0.9, momentum=0.6, interval_steps=24, interval_limit="link")
LINES = """sync interval   24 steps, cap 20 Mbit/s (automatic, set by link speed)
outer step      whitened, lr 0.9, momentum 0.6 (automatic)
grace window    250 ms (automatic)
"""


def version(number, recipe):
    return VersionInfo(fragment=0, version=number, parameters_digest=DIGEST, recipe=recipe)


def write_store(folder):
    with closing(Store.open(folder)) as store, store.index.transaction():
        store.index.put_value(RUN_RECORD, RECORD.model_dump_json().encode())
        for number, recipe in enumerate((None, EARLY, EARLY, LATE)):
            store.index.put_version(version(number, recipe), CommitStats(f"{number:016}", 0, 1, 1.0, 0))
    return folder


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    return write_store(tmp_path_factory.mktemp("run") / "store")


@pytest.fixture(scope="module")
def view(store):
    return read_stored_run(store)


def screen(view):
    console = Console(file=io.StringIO(), width=80, height=24)
    for part in render_screen(view, console):
        console.print(part)
    return console.file.getvalue()


def test_the_status_of_a_stopped_run_has_its_last_choices(store, view, capsys):
    assert main.run(["status", str(store)]) == 2
    assert LINES in capsys.readouterr().out
    assert LINES in screen(view)
    assert render_line(view).plain.endswith(", H 24")
    main.run(["status", str(store), "--json"])
    assert json.loads(capsys.readouterr().out)["sync"] == {
        "automatic": list(FIXED_BY), "interval_steps": 24, "interval_limit": "link", "bandwidth_mbit": 20,
        "merge_rule": "whitened", "outer_learning_rate": 0.9, "outer_momentum": 0.6, "grace_seconds": 0.25,
        "codec": "", "mode": "", "mode_reason": "",
    }  # fmt: skip


def test_the_history_has_the_choices_of_each_version(store, capsys):
    assert main.run(["history", str(store)]) == 0
    text = capsys.readouterr().out
    assert "automatic: interval, outer step, grace, codec; cap 20 Mbit/s\n" in text
    assert "versions 1-2: H 6 (the bandwidth cap), mean, lr 1, momentum 0\n" in text
    assert "version 3: H 24 (link speed), whitened, lr 0.9, momentum 0.6\n" in text


@pytest.mark.parametrize(
    ("recipe", "values"),
    [(None, [None, None, None, []]), (FIXED, [9, "", 0.3, []]), (EARLY, [6, "cap", 0.0, list(FIXED_BY)])],
)
def test_a_version_has_the_settings_only_where_nothing_was_chosen(recipe, values):
    found = describe(RECORD, version(1, recipe))
    assert [found[key] for key in ("interval_steps", "interval_limit", "momentum", "automatic")] == values


@pytest.mark.parametrize(
    ("factors", "text"),
    [
        ({"brake": 0.5}, "brake 0.5"),
        ({"boost": 1.822}, "boost 1.82"),
        ({"brake": 0.9, "boost": 2}, "brake 0.9, boost 2"),
    ],
)
def test_the_history_has_the_factors_of_the_rate(factors, text):
    found = describe(RECORD, version(1, LATE.changed(**factors)))
    assert {name: found[name] for name in ("brake", "boost")} == {"brake": 1, "boost": 1} | factors
    assert list(sync_lines([found])) == [f" version 1: H 24 (link speed), whitened, lr 0.9 ({text}), momentum 0.6"]


def test_strings_from_the_outer_stay_text(view):
    names = {"merge_rule": "[/b]\x1b[2J", "interval_limit": "[red]new"}
    [line] = sync_lines([describe(RECORD, version(1, LATE)) | names])
    for text in (line, screen(replace(view, sync=view.sync.changed(**names)))):
        assert r"[/b]\x1b[2J" in text
        assert "[red]new" in text


def test_the_page_marks_each_part_as_automatic_or_fixed(view):
    sync = view.sync.changed(automatic=(AUTO_GRACE,), interval_limit="", bandwidth_mbit=None)
    assert state_document(replace(view, sync=sync, rounds=None))["sync"] == [
        {"name": "sync interval", "value": "24 steps", "mode": "fixed"},
        {"name": "outer step", "value": "whitened, lr 0.9, momentum 0.6", "mode": "fixed"},
        {"name": "grace window", "value": "250 ms", "mode": "automatic"},
    ]
    assert state_document(replace(view, sync=None, rounds=None))["sync"] == []


def test_the_rounds_and_the_waiting_for_them_are_shown_everywhere(view):
    assert "rounds          3 per fragment (length not measured)" in screen(view)
    timing = Timing(step_seconds=0.05, round_seconds=1.6, trained_seconds=10, waited_seconds=30)
    learners = tuple(LearnerActivity(learner=name, timing=timing) for name in "abcdefgh")
    status = view.status.changed(telemetry=Telemetry(learners=learners), num_parameters=1)
    view, line = ViewBuilder("here").build(status), "3 per fragment, latency 1.6 s or 32 steps (75 % of time waiting)"
    assert line in screen(view)
    assert "{value} ({mode})".format(**state_document(view)["sync"][0]) == line
    assert view_as_json(view)["rounds"]["waiting_fraction"] == 0.75
    assert b'isles_round_steps{run="demo"} 32.0' in exporter.render(view)
    assert b'isles_waiting_ratio{run="demo"} 0.75' in exporter.render(view)
    own = {"ended": "finished", "text": "", "wall_seconds": 40, "restarts": {}, "task": "gpt", "num_fragments": 1}
    console = Console(file=io.StringIO(), width=500)
    console.print(render_summary(summarise(status, LossCurve(), **own)))
    assert line in console.file.getvalue()
    assert "must be worth 4.0 machines per step. One machine alone is probably quicker" in console.file.getvalue()


def test_a_straggler_is_named_everywhere_with_its_cause_and_share(view):
    timing, straggler = (
        Timing(step_seconds=0.1, round_seconds=0.2, trained_seconds=9),
        Straggler(cause="link", seconds=6),
    )
    learners = (
        LearnerActivity(learner="near", timing=timing, tokens_merged=95),
        LearnerActivity(learner="far", timing=timing.changed(waited_seconds=90), tokens_merged=5, straggler=straggler),
    )
    status = view.status.changed(telemetry=Telemetry(learners=learners), num_parameters=1)
    view = ViewBuilder("here").build(status)
    line = "far has a slow link, 6.0 s per round (5.0 % of merged tokens; rounds do not wait)"
    assert line in " ".join(screen(view).split())
    assert "{value} ({mode})".format(**state_document(view)["sync"][1]) == line
    rounds = view_as_json(view)["rounds"]
    assert (rounds["waiting_fraction"], rounds["stragglers"][0]["merged_share"]) == (0, 0.05)
    own = {"ended": "finished", "text": "", "wall_seconds": 40, "restarts": {}, "task": "gpt", "num_fragments": 1}
    console = Console(file=io.StringIO(), width=500)
    console.print(render_summary(summarise(status, LossCurve(), **own)))
    assert line in console.file.getvalue()


def test_gauges_are_exported_while_the_broker_answers(view):
    assert b"isles_sync" not in exporter.render(view)
    live = replace(view, is_live=True, sync=view.sync.changed(automatic=(AUTO_GRACE,)))
    assert set(exporter.render(live).decode().splitlines()) >= {
        'isles_sync_interval_steps{run="demo"} 24.0',
        'isles_sync_grace_seconds{run="demo"} 0.25',
        'isles_sync_cap_bytes_per_second{run="demo"} 2.5e+06',
        'isles_outer_learning_rate{run="demo"} 0.9',
        'isles_outer_momentum{run="demo"} 0.6',
        'isles_sync_automatic{part="grace",run="demo"} 1.0',
        'isles_sync_automatic{part="interval",run="demo"} 0.0',
        'isles_sync_info{interval_limit="link",merge_rule="whitened",run="demo"} 1.0',
    }


@pytest.mark.parametrize(
    ("automatic", "waited", "verdict"),
    [(RECORD.features, 240, "healthy"), (RECORD.features, 245, "critical"), ((), 240, "critical")],
)
def test_rounds_are_not_overdue_because_the_interval_has_grown(view, automatic, waited, verdict):
    learner = LearnerInfo(
        learner="a", region="eu", incarnation=TOKEN, is_live=True, last_seen_unix=0, steps=9, step_seconds=2
    )
    lease = LeaseInfo(fragment=0, holder="outer", epoch=1, expires_seconds=2)
    status = view.status.changed(learners=(learner,), leases=(lease,), sync=view.sync.changed(automatic=automatic))
    assert automatic_cycle_seconds(status) == (48.25 if automatic else 0)
    builder, points = ViewBuilder("here"), [(1, 0, 0), (2, 30, 3), (3, 30 + waited, 3)]
    builder.add_telemetry([Sample(seq=seq, unix=at, seconds=at, rounds=rounds) for seq, at, rounds in points], ())
    assert builder.build(status).health.verdict == verdict
