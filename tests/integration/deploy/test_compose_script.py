"""A script in FLAGS, with the Compose services as local processes."""

import json

import pytest

from support.compose import LocalProject
from support.packages import write_wheel
from support.wait import until

pytestmark = pytest.mark.long

SCRIPT = """
import json, os, sys, torch, tiny_rate
from isles import Learner

with open("starts", "a") as file:
    file.write(sys.argv[1] + os.environ["MARK"])
model = torch.nn.Linear(4, json.load(open("config.json"))["outputs"])
optimizer = torch.optim.AdamW(model.parameters(), lr=tiny_rate.RATE)
with Learner(model, optimizer, checkpoint_dir="saved") as learner:
    for _ in range(int(sys.argv[1])):
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        learner.step(tokens=8)
        if learner.budget_reached:
            learner.load_final_weights()
            break
"""
FLAGS = "--tokens 400 --requirements requirements.txt --forward-env MARK -- python train.py"
FIRST_FLAGS = f"--set worker.await_run=false {FLAGS}"


@pytest.fixture
def new_project(start, deploy, tmp_path):
    made = []

    def make(name, variables):
        (tmp_path / name).mkdir()
        made.append(project := LocalProject(start, tmp_path / name, deploy.parent))
        (project.folder / ".env").write_text(f"MARK=;\n{variables}")
        (project.folder / "train.py").write_text(SCRIPT)
        (project.folder / "config.json").write_text('{"outputs": 1}')
        (project.folder / "requirements.txt").write_text("--no-index\ntorch\n./tiny_rate-1.0-py3-none-any.whl\n")
        write_wheel(project.folder, "tiny_rate", "1.0", files={"tiny_rate.py": "RATE = 0.01"})
        return project

    yield make
    for project in reversed(made):
        project.down()


def starts(project):
    return [path.read_text() for path in sorted(project.folder.glob("results/**/files/starts"))]


def summary(project, **variables):
    project.wait(**variables).finish()
    return json.loads((project.folder / "results/summary.json").read_text())


def test_a_script_runs_once_for_each_run_and_an_edit_needs_the_next(new_project):
    project, services = new_project("home", f"EU=0\nFLAGS={FLAGS} 1000\n"), ("worker-us", "evaluator", "follower")
    assert project.up(*services) is None
    project.running["worker-us"].expect("child.held")
    first = summary(project)
    assert starts(project) == ["1000;"]
    assert (first["text"], first["warnings"], first["restarts"]) == ("the budget is reached", [], 0)
    assert (project.running["evaluator"].poll(), project.running["evaluator"].output) == (None, "")
    assert project.events("prepare", "requirements.started")
    assert not project.events("worker-us", "requirements.started")
    assert first["settings"]["config.outputs"] == "1"
    assert project.events("worker-us", "learner.joined")
    project.down()

    (project.folder / "config.json").write_text('{"outputs": 2}')
    assert "config.json has changed since" in project.up(*services).output
    (project.folder / "config.json").write_text('{"outputs": 1}')
    (project.folder / "train.py").write_text(SCRIPT + "\n# edited\n")
    assert "train.py has changed since" in project.up(*services).output
    assert project.up("worker-us", NEXT_RUN="short", FLAGS=f"{FLAGS} 20") is None
    project.running["worker-us"].expect("child.held")
    assert project.events("worker-us", "run.followed")
    assert not project.events("prepare", "requirements.started")
    assert until(lambda: starts(project)[1:] and starts(project), "the copies") == ["20;", "1000;"]
    assert (project.folder / "results/runs/run-1/files/starts").read_text() == "1000;"
    assert json.loads((project.folder / "results/runs/run-1/summary.json").read_text()) == first


@pytest.mark.soak
def test_a_region_starts_the_run_and_follows_only_with_a_new_command(new_project):
    home = new_project("home", f"US=0\nEU=0\nFLAGS={FLAGS} 20\n")
    region = new_project("region", f"COMPOSE_FILE=docker-compose.region.yml\nFLAGS={FIRST_FLAGS} 20\n")
    assert home.up("follower") is None
    words = ["invite", "--region=asia", "--with-relay", "--broker=broker:7700", f"--output={region.folder}/asia.invite"]
    home.run("broker", home.services()["broker"], words).finish()
    assert region.up() is None
    region.running["worker"].expect("child.held")
    assert summary(home)["text"] == "the script has ended"

    home.down()
    assert home.up("follower", NEXT_RUN="long") is None
    region.running["worker"].expect("has the last run's arguments")
    assert region.up(FLAGS=f"{FIRST_FLAGS} 1000") is None
    region.running["worker"].expect_more("child.held", 1)
    assert summary(home)["text"] == "the budget is reached"

    region.down()
    assert region.up(FLAGS=f"{FIRST_FLAGS} 1000") is None
    region.running["worker"].expect("child.held")
    home.down()
    (home.folder / "config.json").write_text('{"outputs": 2}')
    assert "config.json has changed since" in home.up("follower").output
    assert starts(region) == ["20;", "1000;"]
    assert (region.folder / "results/files/starts").read_text() == "1000;"


def test_a_missing_script_or_package_stops_the_start(new_project):
    project = new_project("home", "")
    assert "trian.py does not exist" in project.up(FLAGS="-- python trian.py").output
    (project.folder / "requirements.txt").write_text("--no-index\nabsent-package\n")
    assert "pip cannot install requirements.txt" in project.up(FLAGS=FLAGS).output
    assert "broker" not in project.running
