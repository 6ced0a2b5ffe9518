"""Scripts that would give wrong results are refused before training. Runs of earlier releases still resume."""

from functools import partial
from importlib.util import module_from_spec, spec_from_file_location

import pytest

from isles.proto.errors import ScriptError
from isles.proto.run.strictness import CHECKS_0_15
from isles.workers.learner.comm import new_run
from isles.workers.learner.session import repeated_join
from support.loop_scripts import Script, loader

pytestmark = pytest.mark.long

COUNTER = """
done = 0
for epoch in script.learner.epochs(2):
    for [rows] in shared:
        script.train(rows)
        done += 1
        if done >= 1000:
            break
"""
MEAN = """
length = len(shared)
for epoch in script.learner.epochs(2):
    total = 0
    for [rows] in shared:
        total += script.train(rows).item()
    print(total / length)
"""
TIMM = """
class Cosine:
    optimizer = script.optimizer
    optimizer.param_groups[0]["initial_lr"] = 0.01
    def step(self, epoch): script.rate = 0.01 / (1 + epoch)
    def step_update(self, num_updates): pass
    def update_groups(self, values): pass

scheduler = Cosine()
for epoch in script.learner.epochs(2):
    for [rows] in shared:
        script.train(rows)
assert script.rate == 0.005, "the run has driven it"
"""
FAULTS = {
    "counter": (COUNTER, r"train.py:8 sets a limit by `done`.* `done = script.learner.step_number`"),
    "mean": (MEAN, r"train.py:8 divides a sum .* Divide by `len\(shared\)`"),
    "timm": (TIMM, r"not given: Cosine.* scheduler=scheduler"),
}


@pytest.fixture
def one_process(monkeypatch):
    monkeypatch.setattr(repeated_join, "_LEFT", set())


def run_source(source, script, folder, monkeypatch):
    (path := folder / "train.py").write_text(f"shared = script.learner.share(loader(40))\n{source}")
    monkeypatch.setattr("isles.workers.learner.checks.user_code._own_files", lambda _: [path])
    module = module_from_spec(spec := spec_from_file_location("train", path))
    module.script, module.loader = script, loader
    spec.loader.exec_module(module)


def begin_with_release_0_15(cluster, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(new_run, "NEWEST_CHECKS", CHECKS_0_15)
        learner = Script(cluster, "first").learner
        learner.share(loader(40))
        learner.epochs(2)
        learner.drain()


@pytest.mark.parametrize("name", FAULTS)
def test_a_fault_of_the_script_is_refused_before_a_run_starts_but_an_earlier_run_resumes(
    loop_cluster, tmp_path, monkeypatch, name
):
    source, message = FAULTS[name]
    run = partial(run_source, source, folder=tmp_path)
    with monkeypatch.context() as patch, pytest.raises(ScriptError, match=message):
        run(Script(loop_cluster), monkeypatch=patch)
    assert not loop_cluster.status().run
    begin_with_release_0_15(loop_cluster, monkeypatch)
    run(Script(loop_cluster), monkeypatch=monkeypatch)
    assert loop_cluster.status().progress == 1


def train_fold(cluster, fails=False):
    script = Script(cluster)
    for step in script.learner.steps(10):
        script.train()
        if fails and step == 5:
            raise KeyError


def test_a_second_fold_is_refused_but_a_second_attempt_is_not(loop_cluster, one_process):
    with pytest.raises(KeyError):
        train_fold(loop_cluster, fails=True)
    train_fold(loop_cluster)
    with pytest.raises(ScriptError, match="An earlier Learner of this process has finished run main"):
        train_fold(loop_cluster)


def test_a_run_of_an_earlier_release_admits_a_second_learner(loop_cluster, one_process, monkeypatch):
    monkeypatch.setattr(new_run, "NEWEST_CHECKS", CHECKS_0_15)
    train_fold(loop_cluster)
    train_fold(loop_cluster)
    assert loop_cluster.status().progress == 1
