"""A summary has its run's settings without secrets, and a tracker gets no paths or prompts either."""

import pytest

from isles.brokers.core.lineage import Lineage
from isles.brokers.store.places import lock_store
from isles.ops.admin.reconfigure import read_record
from isles.ops.admin.run_settings import public_settings, settings_of
from isles.ops.monitor.source import RunSource
from isles.proto.messages import RunState
from isles.proto.run.record import Budget, RateChange
from support.releases import unpack
from support.wait import WAIT_SECONDS


@pytest.fixture
def record(tmp_path):
    unpack("a192928", tmp_path)
    return read_record(tmp_path / "run/store")


def test_a_summary_has_the_changes_since_its_follower_read_the_record(record):
    state = RunState(budget=Budget(tokens=9000), rate_change=RateChange(number=1, learning_rate=0.5, unix=1.0))
    expected = {"run.tokens": 9000, "run.seed": 1, "task.learning_rate": 0.5, "task.earlier_learning_rates": "0.002"}
    assert expected.items() <= settings_of(record, {}, state).items()


def test_secrets_are_nowhere_and_a_users_text_stays_at_home(record):
    own = {"api_key": "SECRET", "meta_system_prompt_0": "SECRET", "folder": "/srv/a", "depth": 3}
    record = record.model_copy(update={"task": "/srv/task.py:Task", "task_settings": own})
    settings = settings_of(record, {"task.data": "https://me:SECRET@host/rows?signature=SECRET"})
    assert (settings["task.data"], settings["task.folder"]) == ("https://host/rows", "/srv/a")
    assert "SECRET" not in str(settings)
    assert {key: one for key, one in public_settings(record).items() if "task" in key} == {"task.depth": 3}


@pytest.mark.long
@pytest.mark.parametrize(
    ("recorded", "given", "shown"),
    [
        ("\n", "a\nhttps://host/b?signature=SECRET", "a\nhttps://host/b"),
        ("hf://org/a\n", "org/a\nb", "hf://org/a\nb"),
        ("hf://org/a\n", "b", "hf://org/a\nb"),
        ("\n", "", None),
    ],
)
def test_a_summary_names_every_source_of_a_mixture(record, recorded, given, shown):
    record = record.model_copy(update={"task_settings": {"data": recorded}})
    assert settings_of(record, {"task.data": given}).get("task.data") == shown


@pytest.mark.parametrize(("given", "shown"), [("", "run"), ("second", "second")])
def test_a_run_is_named_after_next_run_or_its_folder(record, tmp_path, given, shown):
    with lock_store(tmp_path / "run/store") as store:
        Lineage(name=given).write(store.index)
    with RunSource(tmp_path / "run") as source:
        view = source.first(WAIT_SECONDS)
        assert (view.run, view.name, source.read_record(WAIT_SECONDS)) == ("main", shown, record)
