"""Workers that share a folder save in turn and whole, and lose neither the best model nor the optimizer's state."""

# ruff: noqa: TID251 - these are a script's own calls of torch.save

import copy
import io
import itertools
import os
import shutil
import signal
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file, save_file

from isles.proto.run.record import Budget
from isles.proto.runtime.file_locks import is_locked, try_lock
from isles.workers.learner.loop import save_turns, write_hooks
from isles.workers.learner.loop.save_ranks import SaveRank
from isles.workers.learner.loop.save_turns import SaveTurns
from isles.workers.learner.loop.script_saves import ScriptSaves
from isles.workers.tracking.file_keeper import FileKeeper
from isles.workers.tracking.file_records import RECORDS_FOLDER
from isles.workers.tracking.replaced_files import REPLACED_FOLDER
from support.loop_scripts import Script, are_equal, loader, together


def with_torch(value, name):
    torch.save([value, torch.zeros(4)], name)


def with_safetensors(value, name):
    save_file({"value": torch.tensor(value)}, name)


def into_open_file(value, name):
    with open(name, "wb") as file:
        torch.save([value, torch.zeros(4)], file)


def into_dropped_file(value, name):
    torch.save(value, Path(name).open("wb"))  # noqa: SIM115


def by_renaming(value, name):
    with_torch(value, "partial")
    os.replace("partial", name)


def by_copying(value, name):
    with_torch(value, "partial")
    shutil.copy2("partial", name)
    os.remove("partial")


def as_text(value, name):
    Path(name).write_text(str(value))


WAYS = [
    with_torch,
    with_safetensors,
    into_open_file,
    pytest.param(into_dropped_file, marks=pytest.mark.filterwarnings("ignore::ResourceWarning")),
    by_renaming,
    by_copying,
]
FINAL = {"end": "100 0", "is_final": True}


@pytest.fixture(autouse=True)
def notices(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return []


@pytest.fixture
def start(notices):
    """Make this process the one of a worker, whose state is `rank`."""
    keepers, log = {}, SimpleNamespace(warning=lambda _, text: notices.append(text), info=lambda *_, **__: None)

    def start(worker, **rank):
        FileKeeper.current = keepers.setdefault(worker, FileKeeper())
        FileKeeper.current.started_unix = 0
        FileKeeper.current.join("store", log)
        state = SaveRank(worker=worker, **{"num_steps": 100} | rank)
        return ScriptSaves(SaveTurns(Path.cwd(), "store"), lambda: state)

    return start


@pytest.fixture
def save_as(start):
    def save_as(worker, value, name="best.pt", way=with_torch, score=None, earlier_score=None, **rank):
        saves = start(worker, **rank)
        if earlier_score is not None:
            saves.on_best("min loss", earlier_score, list)
            saves.end()
        if score is not None:
            saves.on_best("min loss", score, list)
        way(value, name)
        saves.end()
        FileKeeper.current.settle()
        return Path(name).read_bytes()

    return save_as


def kept():
    return {path.read_bytes() for path in Path(REPLACED_FOLDER).glob("*/*")}


def is_turn_taken(store="store"):
    return is_locked(Path(f".isles-{store}.lock"))


# ---------------------------------------------------------------------------------------------------------------- turns


@pytest.mark.parametrize(
    "save",
    [lambda _: torch.save(1, "one.pt"), lambda _: torch.save(1, io.BytesIO()), ScriptSaves.on_state_dict],
    ids=["save", "buffer", "state_dict"],
)
def test_a_turn_lasts_from_the_first_save_to_its_end(start, save):
    saves = start("a")
    saves.begin()
    assert not is_turn_taken()
    save(saves)
    assert is_turn_taken()
    saves.end()
    assert not list(Path().glob("*.lock"))
    saves.on_state_dict()
    assert not is_turn_taken()


def test_two_learners_of_a_process_share_a_turn():
    first, second = SaveTurns(Path.cwd(), "store"), SaveTurns(Path.cwd(), "store")
    first.take()
    second.take()
    first.end()
    assert is_turn_taken()
    second.end()
    assert not is_turn_taken()


@pytest.fixture
def waits(monkeypatch):
    """Let each pause for a turn take the whole limit, and no time."""
    waits = []
    clock = SimpleNamespace(sleep=waits.append, monotonic=lambda: len(waits) * save_turns.WAIT_SECONDS)
    monkeypatch.setattr(save_turns, "time", clock)
    return waits


def test_a_frozen_worker_costs_the_others_one_wait_in_all(save_as, waits):
    with open(".isles-store.lock", "a") as frozen:
        assert try_lock(frozen)
        for value, worker in enumerate("abab"):
            save_as(worker, value)
    assert len(waits) == 1


def test_a_worker_that_has_lost_its_turn_waits_for_another_and_ends_only_its_own(waits):
    turns = SaveTurns(Path.cwd(), "store")
    for go_on, num_waits in ((turns.end, 0), (turns.take, 1)):
        turns.take()
        os.remove(".isles-store.lock")
        with open(".isles-store.lock", "a") as other:
            assert try_lock(other)
            go_on()
            assert (is_turn_taken(), len(waits)) == (True, num_waits)
    turns.end()


# ---------------------------------------------------------------------------------------------------------- whole files


class Interruption:
    def __init__(self, call):
        self._call = call

    def __reduce__(self):
        self._call()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("way", [with_torch, into_open_file])
def test_a_kill_in_a_save_leaves_the_earlier_file_and_the_next_save_cleans_up(save_as, way):
    earlier = save_as("a", 1, way=way, score=0.5)
    if not (child := os.fork()):
        try:
            save_as("b", Interruption(lambda: os.kill(os.getpid(), signal.SIGKILL)), way=way, score=0.3)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
    assert Path("best.pt").read_bytes() == earlier
    assert save_as("c", 2, way=way, score=0.6) == earlier != save_as("c", 3, way=way, score=0.4)
    assert set(os.listdir()) == {"best.pt", RECORDS_FOLDER, REPLACED_FOLDER}


@pytest.mark.parametrize("way", [with_torch, into_open_file])
def test_a_save_that_fails_leaves_the_earlier_file_and_its_score_does_not_count(start, save_as, way):
    earlier, saves, counted = save_as("a", 1, way=way, score=0.5), start("a"), []
    saves.on_best("min loss", 0.3, lambda: counted.append(0.3))
    with pytest.raises(ZeroDivisionError):
        way(Interruption(lambda: 1 / 0), "best.pt")
    saves.end()
    assert (Path("best.pt").read_bytes(), counted) == (earlier, [])


def test_a_save_has_the_bytes_and_the_mode_of_a_plain_one_and_follows_links(save_as):
    with_torch(1, "best.pt")
    plain = Path("best.pt").read_bytes()
    os.chmod("best.pt", 0o640)
    assert save_as("a", 1) == plain
    Path("link.pt").symlink_to("best.pt")
    assert save_as("a", 2, "link.pt") == Path("best.pt").read_bytes() != plain
    assert stat.S_IMODE(os.stat("best.pt").st_mode) == 0o640
    with_torch(1, os.devnull)
    with pytest.raises(RuntimeError, match="missing"):
        with_torch(1, "missing/best.pt")
    assert not os.path.exists(REPLACED_FOLDER)


def test_a_file_that_is_left_open_is_in_place_when_the_turn_ends(start):
    saves = start("a")
    saves.on_best("min loss", 0.5, list)
    with open("best.bin", "wb", buffering=0) as file:
        assert file.name == "best.bin"
        saves.end()
        file.write(b"later")
    assert Path("best.bin").read_bytes() == b"later"


@pytest.mark.parametrize(
    ("calls", "is_counted"), [("", True), ("copy", False), ("copy save", True), ("copy thread", True)]
)
def test_a_score_counts_when_its_turn_ends_unless_the_model_is_only_in_memory(start, calls, is_counted):
    saves, counted = start("a"), []
    saves.on_best("min loss", 0.5, lambda: counted.append(0.5))
    if "copy" in calls:
        saves.on_state_dict()
    if "save" in calls:
        with_torch(1, "best.pt")
    assert not counted
    saves.end()
    if "thread" in calls:
        with ThreadPoolExecutor() as pool:
            pool.submit(with_torch, 1, "best.pt").result()
    saves.end()
    assert counted == [0.5] * is_counted


# ---------------------------------------------------------------------------------------------------------------- ranks


@pytest.mark.parametrize("way", [*WAYS, as_text])
def test_a_worse_model_never_replaces_a_better_one(save_as, notices, way):
    first = save_as("a", 1, way=way, score=0.5)
    best = save_as("b", 2, way=way, score=0.3)
    assert save_as("c", 3, way=way, score=0.4) == best != first
    assert not os.path.exists("partial")
    assert first in kept()
    assert way is as_text or not notices
    assert save_as("c", 4, way=way) != best, "a save without a score, as of the latest checkpoint"


@pytest.mark.parametrize("has_joined", [False, True])
@pytest.mark.parametrize("way", WAYS)
def test_the_initial_weights_of_a_restarted_worker_do_not_replace_the_best(save_as, notices, way, has_joined):
    best = save_as("a", 1, way=way, score=0.5)
    if has_joined:
        save_as("restarted", 0, way=way, is_starting=True)
    else:
        del write_hooks.thread.saves
        FileKeeper.current = FileKeeper()
        way(0, "best.pt")
        FileKeeper.current.join("store", None)
    assert (Path("best.pt").read_bytes(), kept(), notices) == (best, set(), [])
    assert save_as("c", 3, way=way, score=0.6) == best


@pytest.mark.parametrize("way", WAYS)
def test_the_last_model_of_each_process_is_kept(save_as, notices, way):
    save_as("a", 9, way=way)
    save_as("a", 8, way=way)
    assert (os.path.exists(REPLACED_FOLDER), notices) == (False, [])
    save_as("b", 7, way=way)
    of_a, of_b = save_as("a", 1, way=way), save_as("b", 6, way=way)
    assert save_as("restarted", 5, way=way) not in kept()
    assert kept() == {of_a, of_b}
    assert all(word in notices[0] for word in ("best.pt", "best_loss", "learner.is_best", REPLACED_FOLDER))


@pytest.mark.long
def test_the_weights_of_save_pretrained_are_kept_and_ranked(save_as):
    transformers = pytest.importorskip("transformers")

    def save(_, name):
        config = transformers.BertConfig(vocab_size=4, hidden_size=4, num_hidden_layers=0, num_attention_heads=1)
        transformers.BertModel(config).save_pretrained(Path(name).parent)

    scores = {"a": 0.5, "b": 0.3, "c": 0.4}
    first, second, third = (save_as(one, None, "best/model.safetensors", save, scores[one]) for one in scores)
    assert kept() == {first} != {second} == {third}


@pytest.mark.parametrize("way", WAYS)
def test_a_worker_with_few_steps_leaves_a_file_with_the_same_final_weights(save_as, notices, way):
    trained = save_as("a", 1, way=way, **FINAL)
    assert save_as("b", 2, way=way, num_steps=3, **FINAL) == trained
    assert save_as("c", 2, way=way, num_steps=0, **FINAL) == trained
    assert (os.path.exists(REPLACED_FOLDER), notices) == (False, [])
    assert save_as("b", 2, way=way, num_steps=3, end="200 0", is_final=True) != trained


def test_final_weights_replace_older_ones_and_a_file_that_has_changed(save_as):
    assert save_as("a", 1, score=0.1) != save_as("b", 2, num_steps=0, **FINAL)
    assert save_as("a", 1, earlier_score=0.1, end="100 0") != save_as("b", 2, num_steps=0, **FINAL)
    save_as("a", 3, **FINAL)
    os.truncate("best.pt", 10)
    assert len(save_as("b", 2, num_steps=0, **FINAL)) > 10


@pytest.mark.parametrize("way", [with_torch, as_text])
@pytest.mark.parametrize("state", [FINAL, {"end": "100 0", "is_restored": True}], ids=["final", "restored"])
def test_after_the_loop_the_worker_with_the_best_copy_has_the_last_word(save_as, way, state):
    assert save_as("a", 1, way=way, earlier_score=0.5, **state) != (
        best := save_as("b", 2, way=way, earlier_score=0.3, num_steps=1, **state)
    )
    assert save_as("c", 3, way=way, earlier_score=0.4, **state) == best
    assert save_as("restarted", 4, way=way, **state) == best
    assert way is with_torch or kept() == {b"1", b"3", b"4"}


def test_a_finished_run_that_is_started_again_writes_its_report_anew(start, save_as):
    save_as("a", 1, "report.txt", as_text, earlier_score=0.5, **FINAL)
    start("again", num_steps=0, **FINAL)
    FileKeeper.current.started_unix = os.path.getmtime("report.txt") + 1
    as_text(2, "report.txt")
    assert (Path("report.txt").read_text(), kept()) == ("2", {b"1"})


# ------------------------------------------------------------------------------------------------------------- in a run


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
        learner.is_best(1)
        assert is_turn_taken(learner.engine.parts.store)
        script.train()
        go_on()
        assert not is_turn_taken(learner.engine.parts.store)


@pytest.mark.long
@pytest.mark.in_ci("steps-load save finish break", "epochs-finish load break save")
@pytest.mark.parametrize(
    "calls", ["load save finish break", "finish load break save", "load finish save break", "load finish"]
)
@pytest.mark.parametrize("kind", ["steps", "epochs"])
def test_weights_that_are_restored_at_an_early_stop_stay_in_the_model_and_its_file(loop_cluster, kind, calls):
    best, calls = {}, calls.split()

    def run(script, meet):
        learner, model = script.learner, script.model
        actions = {
            "load": lambda: model.load_state_dict(best),
            "finish": learner.finish,
            "save": lambda: save_file(script.state(), "model.safetensors"),
        }
        shared = learner.share(loader(80)) if kind == "epochs" else [[None]]
        for count, _ in enumerate(learner.epochs(10**4) if kind == "epochs" else learner.steps(10**6)):
            meet()
            for [rows] in shared:
                script.train(rows)
            if learner.name == "a" and count == 0:
                best.update({name: one.clone() for name, one in model.state_dict().items()})
            elif learner.name == "a" and count == 3:
                for call in itertools.takewhile(lambda call: call != "break", calls):
                    actions[call]()
                if "break" in calls:
                    break
        if learner.name == "b" or calls[-1] != "break":
            actions["save"]()
        learner.close()

    first, second = scripts = [Script(loop_cluster, name) for name in "ab"]
    together(scripts, run)
    assert are_equal(first.state(), best)
    assert are_equal(load_file("model.safetensors"), best)
    final = loop_cluster.parameters(second.learner.record).tensors()["0.weight"]
    assert torch.equal(second.state()["0.weight"], final)
    assert not torch.equal(best["0.weight"], final)


@pytest.mark.long
def test_weights_that_are_restored_in_the_last_pass_keep_their_buffers(loop_cluster):
    script = Script(loop_cluster)
    best, expected = copy.deepcopy(script.model.state_dict()), script.state()
    for step in script.learner.steps(10):
        script.train()
        if step == 9:
            script.model.load_state_dict(best)
            script.backward()
    assert are_equal(script.state(), expected)


@pytest.mark.long
def test_restored_weights_stay_when_another_worker_applies_the_constraints(loop_cluster):
    best = {}

    def run(script, meet):
        for count, _ in enumerate(script.learner.steps(10**6)):
            meet()
            script.train()
            script.model[0].weight.data.clamp_(-0.05, 0.05)
            if script.learner.name == "a" and count == 0:
                best.update(copy.deepcopy(script.model.state_dict()))
            elif script.learner.name == "a" and count == 40:
                script.model.load_state_dict(best)
                script.learner.finish()
                break

    first, second = scripts = [Script(loop_cluster, name) for name in "ab"]
    together(scripts, run)
    assert are_equal(first.state(), best)
    assert not are_equal(second.state(), best)
    assert loop_cluster.status().run_state.is_constrained
