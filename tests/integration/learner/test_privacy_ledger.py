"""A site's count of noisy steps outlives its checkpoints, its home folder and its runs."""

import json
import re
import shutil
from contextlib import closing
from unittest.mock import MagicMock

import pytest

from isles.proto.errors import ConfigError, RefusedError
from isles.workers.learner.identity import IdentityLock
from isles.workers.learner.privacy.ledger import count_steps
from isles.workers.learner.privacy.ledger_places import ledger_places
from support.private_site import IGNORED_WARNINGS, NOISE, SAMPLE_RATE, Site, epsilon_for

pytestmark = [pytest.mark.long, *(pytest.mark.filterwarnings(f"ignore:{text}") for text in IGNORED_WARNINGS)]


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


def test_steps_that_a_script_takes_alone_are_counted(train, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    site = Site(tmp_path / "first", epsilon=epsilon_for(5), log=MagicMock())
    with site.learner:
        site.train()
    assert len(site.batches) == 5
    assert train(2) == 7


def test_an_emptied_folder_keeps_the_count_of_a_site_with_another_name_and_more_rows(train, tmp_path):
    train(3)
    shutil.rmtree(tmp_path / "first")
    assert train(2, learner="renamed", num_rows=60) == 5


def test_a_run_with_another_folder_continues_the_count_of_the_same_site_and_data(train):
    train(3)
    assert train(2, "second") == 5
    assert train(1, "third", name="south") == 1


def test_more_rows_in_another_folder_do_not_reset_the_count(train, tmp_path, state_home):
    train(3)
    [earlier] = state_home.glob("isles/privacy/sites/north/*.json")
    for _ in range(2):
        with pytest.raises(ConfigError, match=f"3 noisy steps.* in {re.escape(str(earlier))}"):
            train(1, "second", num_rows=51)
    assert train(1, "second", num_rows=51, privacy={"ledger": earlier}) == 4
    assert train(1, "third", num_rows=70, privacy={"ledger": tmp_path / "other people.json"}) == 1


def take_steps(folder, num_examples, num_steps, key_name="north", given=None):
    places = ledger_places(IdentityLock("one", folder), key_name, "eu", num_examples, is_named=True)
    with closing(places.open(given)) as ledger:
        history = [*ledger.content.history, (NOISE, SAMPLE_RATE, num_steps)]
        ledger.write(ledger.content.model_copy(update={"history": history}))
        return count_steps(history)


@pytest.mark.parametrize("change", ["invite", "ledger", "rows and back"])
def test_a_new_folder_is_refused_if_it_would_miss_any_steps_of_the_site(tmp_path, change):
    given = tmp_path / "own.json" if change == "ledger" else None
    take_steps(tmp_path / "first", 50, 3, "eu-10b6df", given)
    if change == "rows and back":
        assert take_steps(tmp_path / "first", 51, 3, "eu-10b6df") == 6
    with pytest.raises(ConfigError, match="3 noisy steps that a new privacy ledger would not count"):
        take_steps(tmp_path / "second", 51 if given else 50, 1, "eu-77aa01" if change == "invite" else "eu-10b6df")


def test_a_run_that_has_begun_goes_on_beside_other_ledgers(tmp_path):
    take_steps(tmp_path / "first", 50, 3)
    take_steps(tmp_path / "second", 70, 5, given=tmp_path / "other people.json")
    assert take_steps(tmp_path / "first", 50, 1) == 4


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


def test_a_given_ledger_continues_the_default_whether_it_is_new_or_not(train, tmp_path):
    write_released_ledger(own := tmp_path / "lasting/own.json", 100, "aa" * 8)
    assert train(3) == 3
    assert train(1, "second", privacy={"ledger": tmp_path / "new.json"}) == 4
    assert train(1, "third", privacy={"ledger": own}) == 104
    assert train(1, "fourth", privacy={"ledger": own}) == 105


def test_one_ledger_for_all_scripts_adopts_the_default_of_each(train, tmp_path):
    train(3)
    write_released_ledger(tmp_path / "second/north/privacy.json", 1, "aa" * 8)
    train(1, "second", num_rows=60)
    assert train(0, "third", privacy={"ledger": tmp_path / "all.json"}) == 3
    assert train(0, "fourth", num_rows=60, privacy={"ledger": tmp_path / "all.json"}) == 5


@pytest.mark.parametrize("lost", ["checkpoints", "home"])
def test_the_default_continues_a_ledger_that_is_no_longer_given(train, tmp_path, state_home, lost):
    train(1)
    delete_checkpoints(tmp_path / "first")
    assert train(5, privacy={"ledger": tmp_path / "own.json"}) == 6
    delete_checkpoints(tmp_path / "first")
    shutil.rmtree(state_home if lost == "home" else tmp_path / "first")
    assert train(1) == 7
    assert train.logged("warning") == {}


def test_a_given_ledger_that_is_not_read_is_named(train, tmp_path):
    train(1)
    train(2, "second", privacy={"ledger": tmp_path / "one.json"})
    assert train(1, "third", privacy={"ledger": tmp_path / "two.json"}) == 2
    assert f"also used {tmp_path}/one.json, which" in train.logged("warning")["privacy.uncounted"]
    (tmp_path / "two.json").unlink()
    assert train(0, "fourth") == 3
    assert f"also used {tmp_path}/two.json, which" in train.logged("warning")["privacy.uncounted"]


def test_a_damaged_note_is_refused(train, tmp_path, state_home):
    train(1, privacy={"ledger": tmp_path / "own.json"})
    next(state_home.glob("isles/privacy/sites/north/*.json")).write_text("{")
    with pytest.raises(ConfigError, match="names a privacy ledger"):
        train(1, "second")


def open_unnamed(monkeypatch, folder, host, num_examples, region="local"):
    monkeypatch.setattr("socket.gethostname", lambda: host)
    places = ledger_places(IdentityLock(host, folder / host), "", region, num_examples, is_named=False)
    return closing(places.open(None))


def test_unnamed_sites_with_different_data_share_a_folder_but_no_count(train, tmp_path, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "one")
    train(3, learner=None, num_rows=50)
    with open_unnamed(monkeypatch, tmp_path / "first/north", "one", 50) as first:
        assert count_steps(first.content.history) == 3
        with pytest.raises(ConfigError, match=r"its own PrivacyBudget\(ledger=.*Keep any privacy"):
            open_unnamed(monkeypatch, tmp_path / "first/north", "three", 50)
        monkeypatch.setattr("socket.gethostname", lambda: "two")
        with pytest.raises(ConfigError, match="3 noisy steps"):
            train(2, learner=None, num_rows=60)
        assert train(2, learner=None, num_rows=60, privacy={"ledger": tmp_path / "two.json"}) == 2


def test_an_unnamed_site_with_more_rows_keeps_its_count_in_an_emptied_folder(train, tmp_path):
    train(3, learner=None)
    shutil.rmtree(tmp_path / "first")
    assert train(2, learner=None, num_rows=60) == 5


def test_a_site_with_a_region_keeps_its_count_on_another_host_with_more_rows(tmp_path, state_home, monkeypatch):
    with open_unnamed(monkeypatch, tmp_path / "first", "one", 50, "eu") as ledger:
        ledger.write(ledger.content.model_copy(update={"history": [(NOISE, SAMPLE_RATE, 3)]}))
    shutil.rmtree(state_home)
    with open_unnamed(monkeypatch, tmp_path / "first", "two", 60, "eu") as ledger:
        assert count_steps(ledger.content.history) == 3


def test_a_site_starts_in_a_folder_in_which_another_region_has_trained(tmp_path, monkeypatch):
    with open_unnamed(monkeypatch, tmp_path / "shared", "one", 50, "us-east") as ledger:
        ledger.write(ledger.content.model_copy(update={"history": [(NOISE, SAMPLE_RATE, 3)]}))
    with open_unnamed(monkeypatch, tmp_path / "shared", "two", 60, "us") as ledger:
        assert count_steps(ledger.content.history) == 0


def test_a_released_ledger_of_another_host_is_not_missed(tmp_path, monkeypatch):
    write_released_ledger(tmp_path / "shared/one/privacy.json", 7, "aa" * 8)
    with pytest.raises(ConfigError, match="7 noisy steps"):
        open_unnamed(monkeypatch, tmp_path / "shared", "two", 60, "us")
