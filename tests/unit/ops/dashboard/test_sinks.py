"""Sinks get each point once, across restarts and failures."""

from contextlib import closing
from dataclasses import replace
from queue import Queue
from unittest.mock import Mock

import pytest

from isles.ops.dashboard import sinks
from isles.ops.dashboard.sinks import SinkWriter, TensorBoardSink, WandbSink
from isles.ops.monitor.view import Health, History, Point, RunView
from isles.proto.errors import UsageError
from support.wait import WAIT_SECONDS


def view_of(num_points, store="aa"):
    history = History(train_loss=tuple(Point(100 + n, 10 * n, 4 - n) for n in range(num_points)))
    return RunView("here", Health("healthy", ""), run="demo", store=store, history=history)


def read(folder):
    from tensorboard.backend.event_processing.event_file_loader import EventFileLoader

    events = [one for path in folder.glob("events.*") for one in EventFileLoader(str(path)).Load()]
    return sorted((one.wall_time, one.step, value.tensor.float_val[0]) for one in events for value in one.summary.value)


@pytest.mark.long
def test_a_restart_continues_its_run_and_another_run_gets_its_own_folder(tmp_path):
    warnings = []
    for view in (RunView("here", Health("waiting", "")), view_of(2), view_of(3), view_of(1, store="bb")):
        SinkWriter(TensorBoardSink(tmp_path), lambda view=view: view, warnings.append).close()
    assert warnings == []
    assert {folder.name: read(folder) for folder in tmp_path.iterdir()} == {
        "demo-aa": [(100, 0, 4), (101, 10, 3), (102, 20, 2)],
        "demo-bb": [(100, 0, 4)],
    }


@pytest.mark.long
def test_a_failure_is_reported_and_its_points_are_written_later(tmp_path):
    (tmp_path / "demo-aa").touch()
    warnings = Queue()
    with closing(SinkWriter(TensorBoardSink(tmp_path), lambda: view_of(2), warnings.put)):
        assert "Writing to TensorBoard failed" in warnings.get(timeout=WAIT_SECONDS)
        (tmp_path / "demo-aa").unlink()
    assert read(tmp_path / "demo-aa") == [(100, 0, 4), (101, 10, 3)]


def test_an_unwritable_folder_is_refused_at_once(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(UsageError, match="Pass a writable folder"):
        TensorBoardSink(tmp_path / "file" / "board")


@pytest.mark.long
def test_a_folder_has_the_name_of_its_run_unless_it_was_begun_under_another(tmp_path):
    for view in (view_of(1), replace(view_of(2), name="first"), replace(view_of(1, store="bb"), name="second")):
        SinkWriter(TensorBoardSink(tmp_path), lambda view=view: view, print).close()
    assert {folder.name: len(read(folder)) for folder in tmp_path.iterdir()} == {"demo-aa": 2, "second-bb": 1}


@pytest.mark.parametrize("variable", [None, "chosen"])
def test_wandb_keeps_the_id_and_gets_the_name_and_the_settings(monkeypatch, variable):
    monkeypatch.setitem(vars(sinks), "wandb", wandb := Mock())
    wandb.setup().settings.run_name, wandb.init().summary = variable, {}
    SinkWriter(WandbSink("project", lambda: {"run.seed": 3}), lambda: replace(view_of(1), name="first"), print).close()
    assert [wandb.init.call_args.kwargs[key] for key in ("id", "name")] == ["demo-aa", variable or "first"]
    wandb.init().config.update.assert_called_once_with({"run.seed": 3}, allow_val_change=True)


def test_a_chosen_wandb_id_survives_a_restart_and_differs_for_the_next_run(monkeypatch):
    monkeypatch.setitem(vars(sinks), "wandb", wandb := Mock())
    monkeypatch.setenv("WANDB_RUN_ID", "new")
    wandb.init.return_value.summary = {}
    for store in ("aa", "aa", "bb"):
        WandbSink("project", dict).open(view_of(1, store))
    assert [call.kwargs["id"] for call in wandb.init.call_args_list] == ["new-demo-aa", "new-demo-aa", "new-demo-bb"]
