"""`isles rollback` on a store folder, with a real broker and outer and a scripted learner."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from isles.brokers.core import ledger
from isles.brokers.core.rollback_points import DEFAULT_NUM_POINTS, PointKeeper, stored_points
from isles.brokers.core.site_reports import SiteReports
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.store import Store
from isles.ops.cli.main import run
from isles.ops.monitor.stored_run import view_of_index
from isles.ops.monitor.view_builder import ViewBuilder
from isles.proto.errors import StoreError, StoreLockedError
from isles.proto.messages import (
    ROLLBACK_REASON,
    Alive,
    AskStatus,
    Done,
    EarlyStop,
    LearnerReport,
    Leave,
    Progress,
    Report,
    ReportInfo,
    SiteInfo,
    Status,
)
from isles.proto.run.local_tensors import as_settings
from isles.proto.run.record import Budget, SyncSettings
from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.long


@pytest.fixture
def sync():
    return SyncSettings(num_fragments=2, codec_down="int4", outer_schedule="linear", grace_max_seconds=0.1)


class Trial:
    """A run of 20 versions per fragment, with a checkpoint every 4."""

    def __init__(self, cluster, folder, capsys, budget):
        self.cluster, self.folder, self.capsys = cluster, folder, capsys
        cluster.store = Store.open(folder)
        cluster.restart_broker()
        self.learner = cluster.learner("a")
        self.learner.init(cluster.record.model_copy(update={"budget": budget}), cluster.first_parameters())
        cluster.outer("outer", checkpoint_versions=4)

    @property
    def index(self):
        return self.cluster.store.index

    def train(self, num_versions, fragments=(0, 1)):
        for fragment in num_versions * fragments:
            delta = self.cluster.delta(self.learner.number, fragment)
            self.learner.contribute(delta, fragment, base_version=self.index.head_version(fragment))
            self.cluster.until(lambda: not self.index.num_pending())
        self.cluster.run(2.5)

    @contextmanager
    def stopped(self):
        """Stop only the broker. The others keep their state, as if they were asleep."""
        self.cluster.store.close()
        yield
        self.cluster.store = Store.open(self.folder)
        self.cluster.restart_broker()

    def isles(self, command, *arguments, code=0):
        result = run([command, str(self.folder), *arguments])
        printed = self.capsys.readouterr()
        assert result == code, printed
        return printed.out + printed.err if code else printed.out

    def points(self):
        return {point["round"]: point for point in json.loads(self.isles("rollback", "--json"))["points"]}

    def roll_back(self, to_round):
        with self.stopped():
            return json.loads(self.isles("rollback", f"--to={to_round}", "--json"))

    def state(self):
        return [(head.parameters_digest, head.optimizer_digest) for head in self.index.heads()]

    def validate(self, *losses, num_versions=1):
        """Train and report each loss in turn, as an evaluator does."""
        evaluator = self.cluster.client("evaluator", "evaluator", "cd" * 8)
        for loss in losses:
            self.train(num_versions)
            versions = {head.fragment: head.version for head in self.index.heads()}
            name = "validation_not_finite" if loss is None else "validation_loss"
            tokens = self.status().totals.tokens_merged
            evaluator.ask(Report(name=name, value=loss or 1.0, versions=versions, tokens=tokens), Done)

    def restart(self, **settings):
        self.cluster.broker_settings = settings
        self.cluster.restart_broker()

    def status(self):
        return self.learner.ask(AskStatus(), Status)


@pytest.fixture
def trial(empty_cluster, tmp_path, capsys, request):
    yield Trial(empty_cluster, tmp_path / "store", capsys, getattr(request, "param", Budget(tokens=2000)))
    empty_cluster.store.close()


@pytest.mark.parametrize("trial", [Budget(tokens=2000), Budget(rounds=40)], indirect=True)
def test_a_finished_run_returns_to_a_pruned_state_with_its_progress_and_schedule(trial):
    trial.train(4)
    early = trial.state()
    trial.train(16)
    assert trial.status().run_state.is_finished
    assert not trial.index.version(0, 4).is_retained
    assert trial.roll_back(8)["progress"] == trial.points()[8]["progress"] == 0.2
    assert trial.state() == early
    trial.train(1)
    status = trial.status()
    assert (status.run_state.is_finished, status.progress, status.totals.tokens_merged) == (False, 0.25, 2100)
    assert trial.index.head(0).recipe.learning_rate == trial.index.version(0, 5).recipe.learning_rate
    with trial.stopped():
        assert "rollback to 4" in trial.isles("history")
        assert trial.isles("replay").count("13..22") == 2
        assert "rolled back to round 8" in trial.isles("status", code=2)
    assert trial.roll_back(40)["progress"] == 1
    assert trial.status().run_state.is_finished


def test_an_undo_is_exact_although_the_outer_left_no_checkpoint(trial):
    trial.train(6)
    latest = trial.state()
    assert trial.roll_back(8)["undo_round"] == 12
    assert trial.roll_back(8)["undo_round"] is None
    assert trial.roll_back(0)["undo_round"] == 8
    trial.train(13)
    assert trial.points()[12]["is_undone"]
    assert trial.roll_back(12)["progress"] == 0.3
    assert trial.state() == latest
    trial.train(1)
    assert trial.status().progress == 0.35


def test_pending_and_late_work_is_discarded_and_the_audit_knows(trial, tmp_path):
    cluster, learner = trial.cluster, trial.learner
    trial.train(4)
    outer = cluster.outers.pop()
    learner.contribute(cluster.delta(0), base_version=4)
    trial.roll_back(0)
    cluster.outers.append(outer)
    for versions in 2 * ({"base_version": 4}, {"base_version": 5, "since_version": 4}):
        learner.contribute(cluster.delta(1), **versions)
        assert learner.row().reason == ROLLBACK_REASON
    trial.train(1)
    totals = trial.status().totals
    assert (totals.merged, totals.unused, totals.rejected) == (10, 5, 0)
    lines = [
        {"level": level, "process": "broker", "event": event, **fields}
        for level, event, fields in cluster.broker_logger.records
    ]
    (log := tmp_path / "log").write_text("".join(json.dumps(line) + "\n" for line in lines))
    with trial.stopped():
        report = trial.isles("check", f"--log={log}", "--json")
    assert "1 discarded by a rollback" in report
    assert "no work from before a rollback" in report


def test_fragments_that_checkpoint_at_other_times_join_the_point_and_then_stay_aligned(trial):
    trial.train(2, fragments=(1,))
    trial.train(12)
    points = [point["versions"] for point in trial.points().values()][1:]
    assert [first for first, _ in points] == [4, 8, 12]
    assert all(abs(second - 2 - first) <= 2 for first, second in points)
    assert sum(event == "version.checkpointed" for _, event, _ in trial.cluster.broker_logger.records) <= 7


def test_the_point_of_an_orderly_stop_is_the_exact_model(trial):
    trial.train(5)
    for driver in trial.cluster.outers[0]._drivers:
        driver.stop()
        trial.cluster.run(1)
    assert [point["versions"] for point in trial.points().values()] == [[0, 0], [4, 4], [5, 5]]


def test_stopping_the_run_deletes_no_listed_point(trial):
    trial.cluster.broker_settings = {"rollback_points": 2}
    trial.cluster.restart_broker()
    trial.train(10)
    assert list(trial.points()) == [0, 8, 16]
    for driver in trial.cluster.outers[0]._drivers:
        driver.stop()
        trial.cluster.run(1)
    assert list(trial.points()) == [0, 8, 16, 20]


def test_space_for_one_point_keeps_one_besides_the_newest_checkpoints(trial, monkeypatch):
    trial.train(4)
    point_bytes = sum(blob.size_bytes for blob in stored_points(trial.index)[0].blobs)
    monkeypatch.setattr(PointKeeper, "_free_bytes", lambda *_: 4 * point_bytes)
    trial.train(12)
    assert len(stored_points(trial.index)) == 2
    [alert] = [alert for alert in trial.status().warnings if alert.name == "rollback.points_limited"]
    assert "only 2 of 10 rollback points" in alert.text
    assert alert.text in trial.isles("rollback")
    monkeypatch.undo()
    trial.train(4)
    assert "rollback.points_limited" not in [alert.name for alert in trial.status().warnings]


def test_a_full_cache_disk_costs_no_point_in_an_object_store(trial, monkeypatch):
    trial.train(8)
    monkeypatch.setattr(BrokerSettings, "has_object_store", True)
    trial.cluster.broker_settings = {"disk_free_bytes_min": 2**60}
    trial.cluster.restart_broker()
    with pytest.raises(AssertionError):
        trial.train(1)
    assert list(trial.points()) == [0, 8, 16]


def test_the_list_shows_the_weighted_loss_of_private_sites(trial):
    trial.train(8)
    shares = {"north": 0.75, "south": 0.25}
    SiteReports(trial.index).save_table(tuple(SiteInfo(site=site, intended_share=shares[site]) for site in shares))
    for site, version, loss in (("north", 4, 1.0), ("south", 5, 3.0), ("north", 8, None), ("south", 8, None)):
        fields = {"site": site, "reporter": site, "versions": {0: version, 1: version}, "metrics": {"loss": loss}}
        trial.index.put_report(ReportInfo(seq=0, name="site_validation", value=0.0, tokens=0.0, unix=0.0, **fields))
    assert trial.points()[8]["validation_loss"] == 1.5
    assert "not finite (round 16)" in trial.isles("rollback")


def test_the_alert_names_the_command_and_ends_with_the_rollback(trial):
    evaluator = trial.cluster.client("evaluator", "evaluator", "cd" * 8)
    for version, loss in ((4, 2.0), (8, 9.0)):
        trial.train(4)
        evaluator.ask(Report(name="validation_loss", value=loss, versions={0: version, 1: version}), Done)
    assert "isles rollback" in view_of_index(trial.index, "").health.findings[-1].remedy
    assert "9.000 (round 16)" in trial.isles("rollback")
    assert trial.points()[8]["validation_loss"] == 2.0
    trial.roll_back(8)
    assert [finding.name for finding in view_of_index(trial.index, "").health.findings] == ["run.stopped"]


def test_the_point_before_the_best_loss_stays_and_is_named(trial):
    trial.restart(rollback_points=2)
    with trial.stopped():
        assert "no point is the best" in trial.isles("rollback", "--to=best", code=2)
    trial.validate(3.0, 2.0, 1.0, 8.0, 9.0, 9.0, num_versions=3)
    assert {number: point["is_best"] for number, point in trial.points().items()} == {0: False, 16: True, 32: False}
    listing = trial.isles("rollback")
    assert "16 (before best)" in listing
    assert "at round 18. --to best is round 16: 2 rounds earlier, at 40.0 % of the budget instead of 45.0 %" in listing
    assert trial.status().best.point_round == 16
    remedy = view_of_index(trial.index, "").health.findings[-1].remedy
    assert "to round 16 with `isles rollback RUN --to best`" in remedy
    assert trial.roll_back("best")["to_round"] == 16
    assert trial.roll_back("best")["undo_round"] is None
    assert trial.status().rollback.keeps_best


def test_undone_losses_are_shown_nowhere_until_the_rollback_is_undone(trial):
    def shown():
        builder, status = ViewBuilder(""), trial.learner.ask(AskStatus(telemetry_after=(0, 0)), Status)
        builder.take(status)
        live, stored = builder.build(status), view_of_index(trial.index, "")
        assert (live.validation_loss, live.status.best) == (stored.validation_loss, stored.status.best)
        assert [report.value for report in live.status.reports] == [one.value for one in live.history.validation_loss]
        curve = [point.value for point in stored.history.validation_loss]
        return curve, live.status.best.loss, stored.train_loss, [learner.loss for learner in stored.learners]

    for steps, loss in enumerate((3.0, 2.0, 1.0), 1):
        trial.validate(loss, num_versions=4)
        trial.learner.ask(Progress(steps=steps, telemetry=LearnerReport(metrics={"loss": 10 * loss})), Alive)
        trial.cluster.run(2.5)
    trial.learner.ask(Leave(), Done)
    trial.cluster.run(2.5)
    assert shown() == ([3, 2, 1], 1, 10, [10])
    undo = trial.roll_back(8)["undo_round"]
    assert shown() == ([3], 3, 30, [None])
    assert trial.points()[8]["train_loss"] == 30
    trial.roll_back(undo)
    assert shown() == ([3, 2, 1], 1, 10, [None])


def test_early_stopping_ends_the_run_until_the_patience_is_raised_or_it_is_rolled_back(trial):
    def is_stopped():
        status, stored = trial.status(), view_of_index(trial.index, "")
        assert status.early_stop == stored.status.early_stop
        assert status.run_state.is_finished == status.run_state.is_stopped_early == (status.progress == 1)
        assert (stored.health.verdict == "finished") == ("did not improve" in stored.health.summary)
        return status.early_stop is not None

    trial.restart(early_stopping_patience=2)
    trial.validate(3.0, 4.0, 2.5, 2.4, 2.0, 2.0)
    trial.validate(2.0, num_versions=0)  # the same weights again
    assert not is_stopped()
    trial.restart()
    trial.validate(None)
    assert is_stopped()
    assert trial.status().early_stop == EarlyStop(patience=2, progress=0.35)
    trial.validate(9.0)  # of the work that live learners still submit
    trial.restart()
    assert is_stopped()
    trial.restart(early_stopping_patience=3)
    assert not is_stopped()
    trial.validate(9.0)
    assert is_stopped()
    assert trial.roll_back("best")["to_round"] == 8
    trial.validate(2.4, num_versions=0)
    trial.validate(9.0, 9.0)
    assert not is_stopped()
    trial.validate(1.0, 2.0, 2.0, 2.0)
    assert is_stopped()
    trial.restart(early_stopping_patience=0)
    assert not is_stopped()


def test_an_older_run_keeps_points_only_on_request(trial):
    trial.index.delete_value(DEFAULT_NUM_POINTS)
    trial.cluster.restart_broker()
    trial.train(4)
    assert list(trial.points()) == [0]
    assert "broker.rollback_points" in trial.isles("rollback")
    trial.cluster.broker_settings = {"rollback_points": 1}
    trial.cluster.restart_broker()
    trial.train(8)
    assert list(trial.points()) == [0, 24]


def test_a_full_store_gives_up_points_and_goes_on(trial):
    trial.train(16)
    point_bytes = sum(blob.size_bytes for blob in stored_points(trial.index)[0].blobs)
    trial.cluster.broker_settings = {"stored_bytes_max": trial.index.stored_bytes() - point_bytes}
    trial.cluster.restart_broker()
    trial.train(1)
    assert any(event == "rollback.point_dropped" for _, event, _ in trial.cluster.broker_logger.records)
    assert 32 in trial.points()


def test_a_refused_rollback_changes_nothing(trial):
    trial.train(5)
    heads, [point] = trial.index.heads(), stored_points(trial.index)
    assert "in use" in trial.isles("rollback", "--to=8", code=StoreLockedError.exit_code)
    with trial.stopped():
        assert "Choose from 0, 8." in trial.isles("rollback", "--to=7", code=2)
        with (trial.folder / "blobs" / point.blobs[-1].digest).open("r+b") as file:
            file.seek(-8, os.SEEK_END)
            file.write(b"bit rot!")
        assert "round 8 is damaged" in trial.isles("rollback", "--to=8", code=StoreError.exit_code)
    record = ledger.run_record(trial.index)
    ledger.put_run_record(trial.index, record.model_copy(update={"task_settings": as_settings(("head.*",))}))
    with trial.stopped():
        assert "local tensors" in trial.isles("rollback", "--to=0", code=2)
    assert trial.index.heads() == heads


def test_a_command_that_is_killed_before_its_last_write_changes_nothing(trial):
    trial.train(4)
    before = trial.index.heads(), ledger.run_record(trial.index)
    program = (
        "import signal, sys; from isles.brokers.store.sql.index import SqlIndex; from isles.ops.cli.main import run;"
        "SqlIndex.delete_value = lambda *_: signal.raise_signal(signal.SIGKILL); run(sys.argv[1:])"
    )
    with trial.stopped():
        command = [sys.executable, "-c", program, "rollback", trial.folder, "--to=0"]
        assert subprocess.run(command, timeout=WAIT_SECONDS, check=False).returncode == -signal.SIGKILL
    assert (trial.index.heads(), ledger.run_record(trial.index)) == before
    assert trial.roll_back(0)["progress"] == 0


def test_the_command_works_without_numpy_as_in_the_brokers_image(trial):
    trial.train(5)
    program = "import sys; sys.modules['numpy'] = None; from isles.ops.cli.main import run; sys.exit(run(sys.argv[1:]))"
    with trial.stopped():
        command = [sys.executable, "-c", program, "rollback", trial.folder, "--to=0"]
        done = subprocess.run(command, timeout=WAIT_SECONDS, check=True, capture_output=True, text=True)
    assert "An undo returns to each fragment's last checkpoint" in done.stderr
    assert done.stdout.endswith("--to 8\n")


def test_a_run_in_postgres_and_s3_is_rolled_back_and_forth(trial, postgres, s3, tmp_path):
    trial.train(14)
    latest, index = trial.state(), postgres.url()
    assert run(["store", "copy", str(trial.folder), index, "--blobs", s3.url()]) == 0
    trial.folder = index
    assert "20.0 % done" in trial.isles("rollback", "--to=8")
    assert "70.0 % done" in trial.isles("rollback", "--to=28")
    trial.isles("check")
    with trial.stopped():
        trial.folder = tmp_path / "copy"
        assert run(["store", "copy", index, str(trial.folder)]) == 0
    assert trial.state() == latest
    trial.train(1)
    assert trial.status().progress == 0.75
