"""A site's count of noisy steps outlives its checkpoints, its home folder and its runs."""

import json
import shutil
from unittest.mock import MagicMock

import pytest

from isles.proto.errors import ConfigError, RefusedError
from support.private_site import IGNORED_WARNINGS, NOISE, SAMPLE_RATE, Site, epsilon_for

pytestmark = [pytest.mark.filterwarnings(f"ignore:{text}") for text in IGNORED_WARNINGS]


class Runs:
    """Each call trains a site in a new run, and returns the number of steps that the site has taken in all."""

    def __init__(self, make_cluster, folder):
        self._make_cluster, self._folder = make_cluster, folder

    def __call__(self, num_steps, folder="first", *, name="north", **arguments):
        cluster, self.log = self._make_cluster(), MagicMock()
        site = Site(self._folder / folder, name, connect=cluster.transport.connect, log=self.log, **arguments)
        with site.learner:
            site.train(num_steps)
        cluster.close()
        return sum(steps for _, _, steps in site.engine.accountant.history)

    def logged(self, level):
        calls = getattr(self.log, level).call_args_list
        return {call.args[0]: call.kwargs["text"] for call in calls if call.args[0].startswith("privacy.")}


@pytest.fixture
def train(make_cluster, tmp_path):
    return Runs(make_cluster, tmp_path)


def delete_checkpoints(folder):
    for path in folder.rglob("*"):
        if path.is_file() and not path.match("privacy*.json"):
            path.unlink()


def write_released_ledger(path, num_steps, ledger_id):
    path.parent.mkdir(parents=True)
    path.write_text(json.dumps({"id": ledger_id, "history": [[NOISE, SAMPLE_RATE, num_steps]], "used_up_epsilon": 0.0}))


def test_a_spent_budget_stays_spent_after_the_checkpoint_folder_is_emptied(train, tmp_path):
    assert train(100, epsilon=epsilon_for(5)) == 5
    assert f"{tmp_path}/first/north/privacy.json starts at zero" in train.logged("warning")["privacy.started"]
    with pytest.raises(RefusedError, match=r"empty checkpoint folder. Keep any privacy\*.json"):
        train(1)
    shutil.rmtree(tmp_path / "first")
    assert train(100, epsilon=epsilon_for(5)) == 5
    assert train.logged("warning") == {}
    assert "continues after 5 noisy steps" in train.logged("info")["privacy.resumed"]


def test_an_emptied_folder_keeps_the_count_of_a_site_with_another_name_and_more_rows(train, tmp_path):
    train(3)
    shutil.rmtree(tmp_path / "first")
    assert train(2, learner="renamed", num_rows=60) == 5


def test_a_run_with_another_folder_continues_the_count_of_the_same_site_and_data(train, state_home):
    train(3)
    assert train(2, "second") == 5
    assert train(1, "third", name="south") == 1
    assert train(1, "fourth", num_rows=60) == 1
    assert f"may have used {state_home}/isles/privacy/sites/north/" in train.logged("warning")["privacy.started"]


@pytest.mark.parametrize("learner", ["north", None])
def test_a_container_keeps_the_count_in_its_checkpoint_folder(train, tmp_path, state_home, monkeypatch, learner):
    for number, host in enumerate(("one", "two"), 1):
        monkeypatch.setattr("socket.gethostname", lambda host=host: host)
        assert train(3, learner=learner) == 3 * number
        delete_checkpoints(tmp_path / "first")
        shutil.rmtree(state_home)


def test_an_unwritable_home_folder_is_reported_and_stops_nothing(train, tmp_path, state_home):
    state_home.touch()
    train(3)
    assert f"can keep no copy in {state_home}" in train.logged("warning")["privacy.uncopied"]
    delete_checkpoints(tmp_path / "first")
    assert train(2) == 5


def test_released_ledgers_are_adopted_and_added_up_once(train, tmp_path):
    write_released_ledger(tmp_path / "first/north/privacy.json", 7, "aa" * 8)
    write_released_ledger(tmp_path / "second/north/privacy.json", 4, "bb" * 8)
    assert train(1) == 8
    assert train(1, "second") == 13
    delete_checkpoints(tmp_path / "first")
    assert train(1) == 14


def test_copies_that_went_separate_ways_are_joined(train, tmp_path, state_home, monkeypatch):
    train(3)
    assert train(2, "second") == 5
    delete_checkpoints(tmp_path / "first")
    with monkeypatch.context() as moved:
        moved.setenv("XDG_STATE_HOME", str(tmp_path / "another machine"))
        assert train(4) == 7
    delete_checkpoints(tmp_path / "first")
    assert train(0) == 9


def test_steps_that_are_added_to_the_history_by_hand_count(train, tmp_path):
    train(3)
    delete_checkpoints(tmp_path / "first")
    content = json.loads((path := tmp_path / "first/north/privacy.json").read_text())
    path.write_text(json.dumps(content | {"history": [*content["history"], [2.0, 0.1, 10]]}))
    assert train(1) == 14
    assert train(0, "second") == 14


def test_a_damaged_copy_is_refused(train, state_home):
    train(3)
    next(state_home.glob("isles/privacy/sites/north/*.json")).write_text("{")
    with pytest.raises(ConfigError, match="is damaged"):
        train(1, "second")


def test_a_given_ledger_is_the_only_file_and_continues_the_default_if_it_is_new(train, tmp_path, state_home):
    assert train(2, "own", privacy={"ledger": tmp_path / "own.json"}) == 2
    assert not state_home.exists()
    assert train(3) == 3
    assert train(1, "second", privacy={"ledger": tmp_path / "new.json"}) == 4
    assert train(1, "third", privacy={"ledger": tmp_path / "own.json"}) == 3
