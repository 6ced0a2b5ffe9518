"""Workers that share a folder save in turn, and lose neither the best model nor the optimizer's state."""

# ruff: noqa: TID251 - these are a script's own calls of torch.save

import io
import os
import shutil
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from filelock import FileLock, Timeout
from safetensors.torch import save_file
from torch import nn

from isles.proto.run.record import Budget
from isles.workers.learner.loop import replaced_files, script_saves
from isles.workers.learner.loop.replaced_files import FOLDER_NAME, ReplacedFiles, Save
from isles.workers.learner.loop.save_turns import SaveTurns
from isles.workers.learner.loop.script_saves import ScriptSaves
from support.loop_scripts import Script


def with_torch(value, name):
    torch.save(torch.tensor(value), name)


def with_safetensors(value, name):
    save_file({"value": torch.tensor(value)}, name)


def into_open_file(value, name):
    with open(name, "wb") as file:
        torch.save(torch.tensor(value), file)


def by_renaming(value, name):
    with_torch(value, "partial")
    os.replace("partial", name)


def by_copying(value, name):
    with_torch(value, "partial")
    shutil.copyfile("partial", name)
    os.remove("partial")


WAYS = [with_torch, with_safetensors, into_open_file, by_renaming, by_copying]


@pytest.fixture(autouse=True)
def notices(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setattr(script_saves, "_thread", type(script_saves._thread)())
    return []


@pytest.fixture
def start(notices):
    def start(writer, num_steps=100, final="", store="store"):
        log = SimpleNamespace(warning=lambda _, text: notices.append(text))
        state = Save(writer=writer, num_steps=num_steps, final=final)
        return ScriptSaves(SaveTurns(Path.cwd(), store), ReplacedFiles(Path.cwd(), store, log), lambda: state)

    return start


@pytest.fixture
def save_as(start):
    def save_as(writer, value, name="best.pt", way=with_torch, **state):
        saves = start(writer, **state)
        way(value, name)
        saves.end()
        return Path(name).read_bytes()

    return save_as


def kept():
    return {path.read_bytes() for path in Path(FOLDER_NAME).glob("*/*/*")}


def is_turn_taken(store="store"):
    with suppress(Timeout), FileLock(f".isles-{store}.lock", timeout=0):
        return False
    return True


@pytest.mark.parametrize(
    "save",
    [lambda _: torch.save(1, "one.pt"), lambda _: torch.save(1, io.BytesIO()), nn.Module.state_dict],
    ids=["save", "buffer", "state_dict"],
)
def test_a_turn_lasts_from_the_first_save_to_its_end(start, save):
    model, saves = nn.Sequential(nn.Linear(2, 2)), start("a")
    saves.begin(model)
    model(torch.randn(2, 2))
    assert not is_turn_taken()
    save(model)
    assert is_turn_taken()
    saves.end()
    assert not list(Path().glob("*.lock"))
    model.state_dict()
    assert not is_turn_taken()


def test_two_learners_of_a_process_share_a_turn():
    first, second = SaveTurns(Path.cwd(), "store"), SaveTurns(Path.cwd(), "store")
    first.take()
    second.take()
    first.end()
    assert is_turn_taken()
    second.end()
    assert not is_turn_taken()


@pytest.mark.parametrize("way", WAYS)
def test_the_last_file_of_each_process_is_kept_and_announced_once(save_as, notices, way):
    save_as("a", 9, way=way)
    save_as("a", 8, way=way)
    assert (kept(), notices) == (set(), [])
    save_as("b", 7, way=way)
    of_a, of_b = save_as("a", 1, way=way), save_as("b", 6, way=way)
    assert save_as("restarted", 5, way=way) not in kept()
    assert kept() == {of_a, of_b}
    (notice,) = notices
    assert all(word in notice for word in ("best_loss", "learner.is_best", FOLDER_NAME))


@pytest.mark.long
def test_the_weights_of_save_pretrained_are_kept(save_as):
    transformers = pytest.importorskip("transformers")

    def save(_, name):
        config = transformers.BertConfig(vocab_size=4, hidden_size=4, num_hidden_layers=0, num_attention_heads=1)
        transformers.BertModel(config).save_pretrained(Path(name).parent)

    first, second = (save_as(writer, None, "best/model.safetensors", save) for writer in "ab")
    assert kept() == {first} != {second}


def test_nothing_is_kept_of_an_equal_file_another_run_or_a_text(save_as, notices):
    save_as("a", 1, store="earlier")
    for writer in "bc":
        save_as(writer, 2)
        save_as(writer, writer, "notes.txt", lambda text, name: Path(name).write_text(text))
    assert (kept(), notices) == (set(), [])


def test_a_script_that_asks_for_the_best_keeps_nothing(start, save_as, notices):
    save_as("a", 2)
    saves = start("b")
    saves.before_best()
    with_torch(1, "best.pt")
    saves.end()
    assert (kept(), notices) == (set(), [])


@pytest.mark.long
def test_many_workers_and_names_do_not_push_the_best_file_out(save_as):
    save_as("first", 1)
    best = save_as("first", 0)
    for number in range(2, 40):
        for name in ("best.pt", "last.pt", "last.pt"):
            save_as(f"w{number}", number, name)
        for writer in "ab":
            save_as(writer, ord(writer), f"epoch-{number}.pt")
    assert best in kept()
    assert len(list(Path(FOLDER_NAME).glob("*/*/*"))) == replaced_files.FILES_MAX


def test_a_full_disk_keeps_nothing_and_still_saves(save_as, notices, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1000))
    assert save_as("a", 1) != save_as("b", 2)
    assert (kept(), notices) == (set(), [])


@pytest.mark.parametrize("way", WAYS)
def test_a_worker_with_few_steps_leaves_a_file_with_the_same_final_weights(save_as, notices, way):
    trained = save_as("a", 1, way=way, final="9")
    assert save_as("b", 2, way=way, num_steps=3, final="9") == trained
    assert save_as("c", 2, way=way, num_steps=0, final="9") == trained
    assert (kept(), notices) == (set(), [])
    assert save_as("b", 2, way=way, num_steps=3, final="raised budget") != trained


def test_final_weights_replace_older_ones_and_a_file_that_has_changed(save_as):
    assert save_as("a", 1) != save_as("b", 2, num_steps=0, final="9")
    trained = save_as("a", 3, final="9")
    os.utime("best.pt", (0, 0))
    assert save_as("b", 2, num_steps=0, final="9") != trained


@pytest.mark.long
@pytest.mark.parametrize("place", ["last step", "after the loop", "after with"])
def test_a_worker_that_joins_a_finished_run_saves_only_what_is_missing(loop_cluster, place):
    def run(name, files):
        script = Script(loop_cluster, name, **({"budget": Budget(tokens=20)} if place == "after with" else {}))

        def save():
            for file in files:
                with_torch(script.learner.num_steps, file)

        if place == "after with":
            with script.learner as learner:
                while not learner.budget_reached:
                    script.train()
                    learner.step(1)
                learner.load_final_weights()
        else:
            for step in script.learner.steps(20):
                script.train()
                if step == 19 and place == "last step":
                    save()
        if place != "last step":
            save()
        script.learner.close()
        return [Path(file).read_bytes() for file in files]

    (trained,) = run("a", ["last.pt"])
    assert run("b", ["last.pt", "elsewhere.pt"])[0] == trained
    assert run("a", ["last.pt"]) == [trained]  # the finished run is started again, without a checkpoint
    assert not list(Path().glob("*.lock"))


@pytest.mark.long
@pytest.mark.parametrize("has_steps", [True, False], ids=["steps", "step"])
def test_a_score_is_judged_in_a_turn_that_ends_when_the_worker_trains_or_waits(loop_cluster, has_steps):
    script = Script(loop_cluster, budget=Budget(tokens=100))
    learner = script.learner
    steps = iter(learner.steps(100)) if has_steps else learner.start()
    train = (lambda: next(steps)) if has_steps else lambda: learner.step(1)
    train()
    for go_on in (train, learner.flush, learner.close if has_steps else learner.drain):
        for call in learner.engine.before_best:
            call()
        assert is_turn_taken(learner.engine.parts.store)
        script.train()
        go_on()
        assert not is_turn_taken(learner.engine.parts.store)
