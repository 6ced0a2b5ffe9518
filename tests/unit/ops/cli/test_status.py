"""Table and JSON output of `isles status`."""

import io
import json
from pathlib import Path
from unittest import mock

import pytest
from rich.console import Console

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.monitoring.alerts import Alerts
from isles.ops.cli import main
from isles.ops.dashboard.exporter import render as render_metrics
from isles.ops.monitor.client import running_broker
from isles.ops.monitor.status_json import as_json
from isles.ops.monitor.view_builder import ViewBuilder
from isles.ops.run_dir import RunFolder, State
from isles.ops.terminal.status import render, render_screen
from isles.proto.client.protocol import Answered
from isles.proto.errors import UnreachableError, UsageError
from isles.proto.messages import (
    LearnerActivity,
    LearnerInfo,
    LearnerReport,
    LeaseInfo,
    RelayFacts,
    RelayInfo,
    ReportInfo,
    Sample,
    Status,
    StoreInfo,
    Telemetry,
    TimelineEntry,
    Totals,
    VersionInfo,
    WarningInfo,
)
from isles.proto.observability.alert import Alert


@pytest.fixture
def status() -> Status:
    """Two learners in two regions, one of them gone; two fragments, one leased."""
    learners = tuple(
        LearnerInfo(
            learner=f"{region}-0", region=region, incarnation="cd" * 8, is_live=region == "us", last_seen_unix=seen,
            steps=40, tokens=123_456, tokens_per_second=321.0, step_seconds=0.5, num_shards=16,
        )
        for region, seen in (("us", 998.0), ("eu", 900.0))
    )  # fmt: skip
    fragments = tuple(
        VersionInfo(fragment=n, version=n + 3, parameters_digest="0" * 64, tokens_total=5000, committed_unix=940.0)
        for n in range(2)
    )
    return Status(
        run="demo", broker_incarnation="ab" * 8, uptime_seconds=75, progress=0.5, num_parameters=1000,
        learners=learners, fragments=fragments, num_pending={1: 2},
        leases=(
            LeaseInfo(fragment=0, holder="outer", epoch=4, expires_seconds=2.0),
            LeaseInfo(fragment=1, holder="other", epoch=5, expires_seconds=-2.0),
        ),
        reports=(ReportInfo(seq=1, name="validation_loss", value=2.5, versions={0: 3}, reporter="e", unix=990.0),),
        totals=Totals(rounds_committed=7, tokens_merged=5000, tokens_produced=6000, merged=14),
    )  # fmt: skip


def view_of(status):
    builder = ViewBuilder("tcp://127.0.0.1:7700")
    builder.take(status)
    return builder.build(status.changed(unix=1000.0))


def text_of(status: Status, width: int = 80) -> str:
    console = Console(file=io.StringIO(), width=width)
    for part in render(view_of(status)):
        console.print(part)
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


@pytest.mark.parametrize(("flags", "is_running"), [((), True), ((), False), (("--key", "k"), True)])
def test_the_bare_command_shows_or_names_the_default_run(flags, is_running, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("runs/demo").mkdir(parents=True)
    monkeypatch.setattr(RunFolder, "is_locked", lambda _: is_running)
    with mock.patch("isles.ops.cli.status.open_source") as opened:
        opened.return_value.__enter__.return_value.first.side_effect = UnreachableError("No answer.")
        opened.return_value.__exit__.return_value = False
        assert main.run(["status", *flags]) == 5
    assert opened.call_args.args[0] == (Path("runs/demo") if is_running and not flags else None)
    assert ("`isles status runs/demo`" in capsys.readouterr().err) == (not is_running)


def test_tables_list_every_learner_fragment_lease_and_metric(status: Status) -> None:
    text = text_of(status)
    for part in (
        "run demo", "50.0 % done", "1 of 1 worker working", "2 pending", "us-0", "eu-0", "gone", "2.0 s",
        "1 min 40 s", "outer", "other, expired", "validation_loss 2.5000", "1 min 00 s",
    ):  # fmt: skip
        assert part in text, part


def test_the_tables_fit_eighty_columns_without_loss(status: Status) -> None:
    text = text_of(status)
    assert max(map(len, text.splitlines())) <= 80
    assert "…" not in text


@pytest.mark.parametrize(("epoch", "text"), [(1, "settings were changed once;"), (2, "changed 2 times;")])
def test_settings_changes_are_shown(epoch: int, text: str, status: Status) -> None:
    assert "settings were changed" not in text_of(status)
    assert text in text_of(status.model_copy(update={"settings_epoch": epoch}))


@pytest.fixture
def relayed(status: Status) -> Status:
    """The same run, with one relay that has a backlog and one without a link."""
    facts = RelayFacts(
        region="us", num_clients=12, num_waiting=34, waiting_bytes=2 << 30, waiting_bytes_max=4 << 30,
        cache_bytes=5_000_000_000, round_trip_seconds=0.0817,
    )  # fmt: skip
    relays = (
        RelayInfo(relay="relay-us", is_live=True, last_seen_unix=999.0, facts=facts),
        RelayInfo(relay="relay-eu", is_live=False, last_seen_unix=500.0, facts=RelayFacts(region="eu")),
    )
    return status.model_copy(update={"relays": relays})


def test_relays_are_shown_with_their_link_their_backlog_and_their_cache(relayed: Status) -> None:
    text = text_of(relayed)
    for part in ("relay-us", "linked", "no link", "82 ms", "34, 2.15 GB", "5 GB", "1.0 s", "relay-eu", "8 min 20 s"):
        assert part in text, part
    assert max(map(len, text.splitlines())) <= 80
    assert "…" not in text


def test_without_relays_there_is_no_table_of_them(status: Status) -> None:
    assert "relay" not in text_of(status)


def test_json_lists_the_relays(relayed: Status) -> None:
    found = json.loads(json.dumps(as_json(relayed, 1000.0)))["relays"]
    assert [(one["relay"], one["region"], one["is_live"], one["num_waiting"]) for one in found] == [
        ("relay-us", "us", True, 34),
        ("relay-eu", "eu", False, 0),
    ]
    assert found[1]["last_seen_seconds"] == 500.0


def test_a_broker_without_a_run_says_so(status: Status) -> None:
    assert "has no run yet" in text_of(status.model_copy(update={"run": ""}))


def test_json_groups_learners_by_region_with_their_ages(status: Status) -> None:
    found = json.loads(json.dumps(as_json(status, 1000.0)))
    assert found["regions"]["eu"][0]["last_seen_seconds"] == 100.0
    assert found["regions"]["us"][0]["is_live"] is True
    assert [fragment["version"] for fragment in found["fragments"]] == [3, 4]
    assert [fragment["num_pending"] for fragment in found["fragments"]] == [0, 2]
    assert found["leases"][0] == {"fragment": 0, "holder": "outer", "epoch": 4, "expires_seconds": 2.0}
    assert found["reports"][0]["value"] == 2.5
    assert found["totals"]["merged"] == 14


@pytest.fixture
def answer(monkeypatch):
    """Replace the connection by one that gives these replies, and then none."""

    def connect(*replies):
        connection, left = mock.Mock(), iter([Answered(None, reply)] for reply in replies)
        connection.client.is_asking.return_value = False
        connection.poll = lambda _: next(left, [])
        monkeypatch.setattr("isles.ops.monitor.client.BrokerEndpoint.dial", lambda _: None)
        monkeypatch.setattr("isles.ops.monitor.status_poller.Connection", lambda *_: connection)
        return connection

    return connect


def test_newest_metrics_are_requested(status, answer, capsys):
    """A reply holds a limited number of metrics, and by default the oldest."""
    connection = answer(status)
    assert main.run(["status", "--broker", "mock", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["reports"][0]["value"] == 2.5
    assert connection.ask.call_args.args[0].wants_newest


@pytest.mark.parametrize(("flags", "text"), [([], "finished: "), (["--json"], '"verdict": "finished"')])
def test_watching_ends_when_the_run_finishes(status, answer, capsys, flags, text):
    answer(status, status.changed(progress=1.0))
    assert main.run(["status", "--broker", "mock", "--watch", *flags]) == 0
    assert text in capsys.readouterr().out.splitlines()[-1]


@pytest.fixture
def crowded(status):
    """256 learners, the last one silent, with markup and control characters in all that clients can name."""
    text, names = "[/b]\x1b[2J", [f"us-{n}" for n in range(256)]
    report = LearnerReport(device=text, metrics={"loss": 1.25})
    telemetry = Telemetry(
        learners=[
            LearnerActivity(learner=name, report=report, presence="silent" if name == "us-255" else "active")
            for name in names
        ],
        samples=[Sample(seq=1, unix=1, metrics={text: 1})],
        events=[TimelineEntry(seq=1, unix=1, level="info", event="new", fields={"text": text})],
    )
    return status.changed(learners=[status.learners[0].changed(learner=name) for name in names], telemetry=telemetry)


def test_text_from_clients_is_shown_literally(crowded):
    assert text_of(crowded.changed(learners=crowded.learners[:1])).count(r"[/b]\x1b[2J") == 3


def test_the_factor_of_step_scaling_has_a_line_of_its_own(status):
    samples = [Sample(seq=1, unix=1, metrics={"lr_scale": 4})]
    text = text_of(status.changed(telemetry=Telemetry(samples=samples)))
    assert "step scaling    4.0 times the learning rate" in text
    assert "lr_scale" not in text


@pytest.mark.parametrize(("width", "height"), [(60, 24), (80, 24), (160, 50)])
def test_the_live_screen_fits_and_shows_live_learners_first(crowded, width, height):
    stalled = WarningInfo(name="learner.stalled", subject="us-254", text="It hangs.", since_unix=1)
    crowded = crowded.changed(warnings=(stalled,))
    console = Console(file=io.StringIO(), width=width, height=height)
    for part in render_screen(view_of(crowded), console):
        console.print(part)
    lines = [" ".join(line.split()) for line in console.file.getvalue().splitlines()]
    assert len(lines) < height
    rows = [line for line in lines if line.startswith("us us-")]
    assert rows[0].startswith("us us-254 stalled 1.25")
    assert f"not shown: {255 - len(rows)} training, 1 silent" in lines


def test_the_broker_of_a_run_folder_is_asked_only_while_it_runs(tmp_path: Path) -> None:
    with RunFolder(tmp_path) as folder:
        folder.write_state(State("tcp://127.0.0.1:1,2,3"))
        assert running_broker(tmp_path) == "tcp://127.0.0.1:1,2,3"
    with pytest.raises(UsageError, match="No `isles up` is running"):
        running_broker(tmp_path)
    with pytest.raises(UsageError, match="There is no folder"):
        running_broker(tmp_path / "none")


def test_a_starting_learner_without_a_lease_does_not_train(status):
    telemetry = Telemetry(learners=[LearnerActivity(learner="eu-0")])
    view = view_of(status.changed(learners=status.learners[1:], telemetry=telemetry))
    assert "learners.missing" in [one.name for one in view.health.findings]


def test_tail_prints_the_timeline_and_progress_of_a_broker(status, answer, capsys):
    events = [
        TimelineEntry(
            seq=seq, unix=990, level="warning", event="learner.silent", fields={"learner": f"{one}-0", "region": one}
        )
        for seq, one in enumerate(("us", "eu"), 1)
    ]

    def tail(*flags):
        answer(status.changed(unix=1000.0, telemetry=Telemetry(events=events)))
        assert main.run(["tail", "--broker", "mock", "--no-follow", *flags]) == 0
        return [" ".join(line.split()[1:]) for line in capsys.readouterr().out.splitlines() if line[:2] != "--"]

    us, eu = (f"WARN broker learner.silent learner={one}-0 region={one}" for one in ("us", "eu"))
    assert tail() == [us, eu, "progress 50.0 % done, validation loss 2.5, 7 rounds so far"]
    assert tail("--region", "eu", "--event", "learner.silent") == [eu]


@pytest.fixture
def healthy(status):
    return status.changed(unix=1000.0, leases=status.leases[:1], learners=status.learners[:1])


def test_a_stream_that_loses_rows_raises_an_alert(healthy):
    name = healthy.learners[0].learner
    activity = LearnerActivity(learner=name, presence="active", report=LearnerReport(metrics={"data_skipped": 0.25}))
    findings = view_of(healthy.changed(telemetry=Telemetry(learners=[activity]))).health.findings
    [finding] = [one for one in findings if one.name == "data.skipped"]
    assert finding.level == "warning"
    assert f"25.0 % of the rows that worker {name} read" in finding.text


def with_alert(status, name):
    alert = Alert("S3 says ExpiredToken.", "Renew the key.").info(name, "", 990.0)
    store = StoreInfo(stored_bytes=1, disk_free_bytes=9, num_standbys=1, num_deletions_waiting=88)
    return status.changed(warnings=(alert,), store=store)


@pytest.mark.parametrize(
    ("alert", "flags", "code"),
    [
        ("store.unavailable", [], 0),
        ("store.unavailable", ["--check"], 1),
        ("store.unavailable", ["--check", "--watch"], 1),
        ("standby.lost", ["--check"], 0),
    ],
)
def test_only_check_fails_on_a_critical_verdict(healthy, answer, alert, flags, code):
    answer(with_alert(healthy, alert))
    assert main.run(["status", "--broker", "mock", *flags]) == code


def test_a_cause_of_several_sentences_is_not_taken_for_the_remedy(healthy):
    alerts = Alerts(RoutingSettings())
    [logged] = alerts.record_checkpoint(0, "No space. Errno 28", 990.0)
    [alert] = alerts.infos()
    [finding] = view_of(healthy.changed(warnings=(alert,))).health.findings
    assert finding.text == "The outer cannot checkpoint fragment 0: No space. Errno 28."
    assert alert.text == logged.fields["text"] == f"{finding.text} {finding.remedy}"


@pytest.mark.parametrize(("name", "verdict"), [("store.unavailable", "critical"), ("store.deletes_refused", "warning")])
def test_a_fault_of_the_store_is_shown_and_exported_with_its_cause(healthy, name, verdict):
    status = with_alert(healthy, name)
    assert view_of(healthy).health.verdict == "healthy"
    for expected in (f"{verdict}: S3 says ExpiredToken.", "Renew the key.", "1 standby broker"):
        assert expected in text_of(status, 120)
    metrics = render_metrics(view_of(status)).decode()
    assert f'isles_store_fault_info{{cause="S3 says ExpiredToken.",name="{name}",run="demo"}} 1.0' in metrics
    assert 'isles_standby_brokers{run="demo"} 1.0' in metrics
    assert 'isles_store_deletions_waiting{run="demo"} 88.0' in metrics


@pytest.mark.parametrize("progress", [0.5, 1.0])
@pytest.mark.parametrize(
    ("losses", "findings"),
    [
        ([5.5, 1.7, 2.0], []),
        ([5.5, 1.7, 2.2], ["validation.rising"]),
        ([5.5, 1.7, 2.2, 1.8], []),
        ([1.0, 1.3], ["validation.rising"]),
        ([1.0, 0.001, 0.004], []),
        ([-1.0, -2.0, -1.9], []),
        ([-1.0, -2.0, -1.2], ["validation.rising"]),
        ([None], ["validation.not_finite"]),
        ([2.0, None], ["validation.not_finite"]),
        ([2.0, None, 1.9], []),
    ],
)
def test_a_diverged_validation_loss_is_a_finding(healthy, progress, losses, findings):
    reports = tuple(
        healthy.reports[0].changed(seq=seq, **{"value": loss} if loss else {"name": "validation_not_finite"})
        for seq, loss in enumerate(losses, 1)
    )
    view = view_of(healthy.changed(reports=reports, progress=progress))
    assert [one.name for one in view.health.findings] == findings
    assert not view.history.evaluations


@pytest.mark.parametrize("last", [2.2, None])
def test_a_scripts_validations_give_curves_and_a_remedy_that_suits_a_script(healthy, last):
    reports = tuple(
        healthy.reports[0].changed(seq=seq, name="site_validation", value=loss or 0, metrics={"loss": loss, "f1": seq})
        for seq, loss in enumerate([5.5, 1.7, last], 1)
    )
    view = view_of(healthy.changed(reports=reports))
    assert view.history.evaluations["validation_f1"][-1].value == 3
    assert view.validation_loss == last
    [finding] = view.health.findings
    assert "in your script" in finding.remedy
    assert "--best" not in finding.remedy


@pytest.mark.parametrize("unit", ["examples", "steps"])
def test_every_count_is_named_in_the_runs_unit(healthy, unit):
    text = text_of(healthy.changed(token_unit=unit), 120)
    assert f"{unit} merged in" in text
    assert f"{unit}/s" in text
    assert "tokens" not in text


def test_with_the_key_of_a_container_a_change_needs_no_address_either(monkeypatch):
    monkeypatch.setenv("ISLES_OPERATOR__KEY", "operator.key")
    with mock.patch("isles.ops.cli.change.change_running", return_value=(mock.Mock(), {})) as change:
        assert main.run(["change", "--tokens", "5"]) == 0
    assert change.call_args.args[0].flags == ["--broker", "tcp://127.0.0.1:7700", "--key", "operator.key"]
