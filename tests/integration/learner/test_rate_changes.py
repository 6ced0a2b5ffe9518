"""The learning rate of the built-in trainer is changed in a live and in a stopped run."""

from functools import partial
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from integration.learner.test_epochs import Worker, count, flush_until

from isles.ops.admin.reconfigure import read_record
from isles.ops.cli import change, history
from isles.proto.messages import ChangeRate, Done

pytestmark = pytest.mark.long

RUN = {"task": "gpt", "task_settings": {"learning_rate": 0.001}}


@pytest.mark.parametrize("schedule", [Worker.schedule, SimpleNamespace(at=Worker.schedule.at)], ids=["cosine", "own"])
def test_a_live_worker_and_a_later_one_scale_their_schedule(make_cluster, monkeypatch, schedule):
    monkeypatch.setattr(Worker, "schedule", schedule)
    cluster, rates = make_cluster(), []
    cluster.make = partial(cluster.make, **RUN, stated={"task_settings.learning_rate": 0.001})

    def start(name):
        worker = Worker(cluster, name, 40)
        worker.on_batch = lambda: rates.append(worker.trainer._optimizer.param_groups[0]["lr"])
        return worker

    first = start("a")
    for first.stop_after, rate in ((8, 0.001), (20, 0.0001)):
        assert isinstance(cluster.ask(ChangeRate(learning_rate=rate)), Done)
        flush_until(first.learner, lambda rate=rate: first.learner.record.learning_rate == rate)
        first.trainer.train()
    assert first.learner.drain()
    first.learner.close()
    cluster.kill_broker()
    cluster.start_broker()
    count(start("b"))
    assert rates == pytest.approx([schedule.at(step / 10) * (1 if step < 2 else 0.1) for step in range(10)])


def test_a_script_is_told_to_change_its_own_rate(cluster):
    with cluster.make():
        assert "Change it in the script" in cluster.ask(ChangeRate(learning_rate=0.1)).text


def test_the_command_changes_a_stopped_run_and_the_history_shows_it(cluster):
    def run(rate):
        result = CliRunner().invoke(change.build("change"), ["--store", str(cluster.folder), "--lr", rate])
        return str(result.exception or result.output)

    with cluster.make(**RUN):
        pass
    cluster.close()
    for invalid in ("0", "-1", "nan", "inf", "low"):
        assert "Give a number above 0" in run(invalid)
    assert "task.learning_rate 0.001 -> 0.0005" in run("5e-4")
    assert "nothing to change" in run("5e-4")
    assert "learning rate 0.001 -> 0.0005" in CliRunner().invoke(history.build("history"), [str(cluster.folder)]).output
    record = read_record(cluster.folder)
    differences = [record.first_difference({"task_settings.learning_rate": rate}) for rate in (0.001, 0.0005, 0.1)]
    assert differences[:2] == [None, None]
    assert "is 0.0005 in this run" in differences[2]


def test_the_command_changes_sync_settings_only_once_the_broker_has_stopped(cluster, tmp_path):
    log = tmp_path / "change.jsonl"
    flags = [f"--store={cluster.folder}", "--set=sync.interval_steps=24", f"--log-file={log}"]
    with cluster.make(**RUN):
        assert "another broker is using the store" in str(CliRunner().invoke(change.build("change"), flags).exception)
    cluster.close()
    assert f"{cluster.sync.interval_steps} -> 24" in CliRunner().invoke(change.build("change"), flags).output
    assert read_record(cluster.folder).sync.interval_steps == 24
    assert "run.changed" in log.read_text()
