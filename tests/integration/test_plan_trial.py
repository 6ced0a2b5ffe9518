"""The trial of `isles plan`, with real workers."""

import json
import sys
from pathlib import Path

import pytest

from isles.ops.cli.main import run
from isles.ops.processes import landlock
from support.manual import ROOT
from support.platforms import TRIAL_CONSENT

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

HEAD = """
import atexit, sys, threading, torch
from isles import Budget, Learner
def note(text):
    with open(sys.argv[1], "a") as file:
        print(text, file=file)
atexit.register(note, "saved")
open("settings.txt", "a").write(open("../beside.txt").read())
open("new.txt", "w").close()
model = torch.nn.Linear(10, 3)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
def train(number):
    note(number)
    model(torch.randn(10)).sum().backward()
    optimizer.step()
    threading.Event().wait(0.02)
"""
STEPS = "for step in Learner(model, optimizer).steps(12):\n    train(step)"
EPOCHS = """
learner = Learner(model, optimizer)
loader = learner.share(torch.utils.data.DataLoader(range(40), batch_size=4))
for epoch in learner.epochs(3):
    for batch in loader:
        train(learner.step_number)
    note("saved")
"""
OWN_LOOP = """
with Learner(model, optimizer, budget=Budget(tokens=900), checkpoint_dir=sys.argv[1] + "s") as one:
    while not one.budget_reached:
        train(one.num_steps + 1)
        one.step(tokens=100)
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    (folder := tmp_path / "project").mkdir()
    (tmp_path / "scratch").mkdir()
    (tmp_path / "beside.txt").write_text("edited")
    (folder / "settings.txt").write_text("mine")
    monkeypatch.chdir(folder)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "scratch"))
    return folder


@pytest.fixture
def plan(project, capsys):
    def planned(*flags):
        code, printed = run(["plan", "--json", *TRIAL_CONSENT, *map(str, flags)]), capsys.readouterr()
        assert code == 0, printed.err
        assert not list(project.parent.glob("scratch/.isles-*"))
        return json.loads(printed.out)

    return planned


@pytest.mark.parametrize(
    ("loop", "budget", "per_step"),
    [
        pytest.param(STEPS, 12, 1, marks=pytest.mark.soak),
        (EPOCHS, 120, 4),
        pytest.param(OWN_LOOP, 900, 100, marks=pytest.mark.soak),
    ],
    ids=["steps", "epochs", "own loop"],
)
def test_a_script_is_timed_without_its_first_step_its_saves_or_its_files(plan, project, loop, budget, per_step):
    (project / "train.py").write_text(HEAD + loop)
    (notes := project.parent / "allowed/notes").parent.mkdir()
    found = plan("--sites=3", "--allow-writes=../allowed", "--", sys.executable, "train.py", notes)
    answer, seen = found["answer"], notes.read_text().split()
    assert (found["settings"]["parameters"], answer["budget"], len(answer["workers"])) == (33, budget, 3)
    assert answer["workers"][0]["tokens_per_step"] == per_step
    assert answer["workers"][0]["step_seconds"] >= 0.02
    assert seen == [str(number) for number in range(1, len(seen) + 1)]
    assert 4 < len(seen) < 12
    assert {path.name for path in project.iterdir()} == {"train.py", "settings.txt"}
    assert (project / "settings.txt").read_text() == "mine"
    assert not Path(f"{notes}s").exists()


def test_the_trainers_local_workers_are_timed_with_their_own_settings(plan, project):
    flags = "--workers=us=2 --tokens=20k --batch-size=1 --context=16 --step-seconds=0.03 --interval-steps=7"
    found = plan("runs/mine", *flags.split(), "--set=worker.us-0.step_seconds=0.1")
    slow, quick = found["answer"]["workers"]
    assert (slow["step_seconds"] > 0.09, quick["step_seconds"] > 0.025, quick["tokens_per_step"]) == (True, True, 16)
    assert (found["answer"]["budget"], found["settings"]["interval_steps"]) == (20_000, 7)
    assert not (project / "runs").exists()


@pytest.mark.parametrize(
    ("program", "text"),
    [("print('loading'); 1 / 0", "ZeroDivisionError"), ("print('loading')", "ended without a step")],
)
def test_a_script_that_takes_no_step_is_quoted(project, capsys, program, text):
    assert run(["plan", "--workers=1", *TRIAL_CONSENT, "--", sys.executable, "-c", program]) == 2
    *lines, error = capsys.readouterr().err.splitlines()
    assert "local-0: loading" in lines
    assert text in error
    assert "--allow-writes" not in error


@pytest.mark.parametrize("path", ["../beside.txt", ".hidden/model.pt", "large.pt", "{project}/settings.txt"])
def test_a_script_cannot_overwrite_a_file_and_is_told_so(project, capsys, monkeypatch, path):
    monkeypatch.setattr("isles.workers.tracking.working_directory.COPIED_BYTES_MAX", 4096)
    (project / ".hidden").mkdir()
    (file := project / path.format(project=project)).write_text("trained")
    program = f"open({path.format(project=project)!r}, 'w')"
    assert run(["plan", "--workers=1", "--", sys.executable, "-c", program]) == 2
    assert file.read_text() == "trained"
    assert "--allow-writes FOLDER" in capsys.readouterr().err.splitlines()[-1]


def test_a_task_that_is_loaded_to_count_its_epoch_cannot_overwrite_a_file(project, capsys):
    (project / "overwriting_task.py").write_text("def make(settings):\n    open('../beside.txt', 'w')")
    assert run(["plan", "--workers=1", "--task=overwriting_task:make", "--epochs=1"]) == 2
    assert (project.parent / "beside.txt").read_text() == "edited"
    assert "--allow-writes FOLDER" in capsys.readouterr().err


def test_without_landlock_a_script_runs_only_with_consent(project, capsys, monkeypatch):
    monkeypatch.setattr(landlock, "_version", lambda: 0)
    command = ["--workers=1", "--", sys.executable, "-c", "open('../beside.txt', 'w')"]
    assert run(["plan", *command]) == 2
    assert "add --allow-writes /." in capsys.readouterr().err
    assert (project.parent / "beside.txt").read_text() == "edited"
    run(["plan", "--allow-writes=/", *command])
    assert (project.parent / "beside.txt").read_text() == ""


@pytest.mark.soak
def test_a_trial_spends_no_privacy_budget(plan, project, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(state := project.parent / "state"))
    script = (ROOT / "examples/differential_privacy.py").read_text()
    (project / "train.py").write_text(script.replace("delta=DELTA)", f"delta=DELTA, ledger='{state}/given.json')"))
    answer = plan("--sites=2", "--", sys.executable, "train.py")["answer"]
    assert (answer["verdict"], answer["speed_up"], answer["workers"][0]["tokens_per_step"]) == (
        "private data",
        None,
        50,
    )
    assert not state.exists()


@pytest.mark.soak
@pytest.mark.parametrize(
    ("example", "ranks"), [("transformers_trainer.py", 1), ("lightning_module.py", 1), ("multi_gpu.py", 2)]
)
def test_the_callbacks_and_several_ranks_are_timed(plan, example, ranks):
    flags, words = (["--ranks=2", "--tokens=1M"], ["fsdp"]) if ranks > 1 else ([], [])
    answer = plan("--sites=2", *flags, "--", sys.executable, ROOT / "examples" / example, *words)["answer"]
    assert 0 < 48 * answer["workers"][0]["tokens_per_step"] < answer["budget"]


def test_the_script_of_the_plans_benchmark_passes_the_trial_and_leaves_no_results(plan, tmp_path):
    script, results = ROOT / "benchmarks/plan_check/train.py", tmp_path / "results"
    results.mkdir()
    flags = ["--width=16", "--batch-size=4", "--steps=600", f"--results={results}"]
    assert plan("--sites=2", "--", sys.executable, script, *flags)["answer"]["budget"] == 600
    assert not list(results.iterdir())
