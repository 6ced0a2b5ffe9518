"""`docker compose run --rm plan`, with the Compose services as local processes."""

import json

import pytest

from support.compose import LocalProject

pytestmark = pytest.mark.long

SCRIPT = """
import os, torch, isles
open("written", "w").close()
model = torch.nn.Linear(4, int(os.environ["OUTPUTS"]))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in isles.Learner(model, optimizer).steps(500):
    model(torch.randn(4)).sum().backward()
    optimizer.step()
"""


def start_plan(start, deploy, tmp_path, variables):
    project = LocalProject(start, tmp_path, deploy.parent)
    (project.folder / ".env").write_text(variables)
    (project.folder / "train.py").write_text(SCRIPT)
    services = project.services(COMPOSE_PROFILES="plan")
    project.run("plan-keys", services["plan-keys"]).finish()
    return project, project.run("plan", services["plan"], ["--json"])


def test_the_script_in_flags_is_planned_without_a_volume_of_the_run(start, deploy, tmp_path):
    variables = "US=0\nOUTPUTS=3\nFLAGS=--forward-env OUTPUTS -- python train.py\n"
    project, process = start_plan(start, deploy, tmp_path, variables)
    output = process.finish()
    assert '"event"' not in output
    found = json.loads(output[output.index("{\n") :])
    assert (found["settings"]["parameters"], found["answer"]["budget"]) == (15, 500)
    assert [worker["name"] for worker in found["answer"]["workers"]] == ["eu-0"]
    assert {path.name for path in (tmp_path / "volumes").iterdir()} == {"cache", "keys-plan", "masks-plan"}
    assert not (project.folder / "written").exists()


def test_the_plan_shows_an_error_in_flags(start, deploy, tmp_path):
    output = start_plan(start, deploy, tmp_path, "FLAGS=--epoch 3\n")[1].finish(2)
    assert output.startswith("isles: FLAGS: No such option")
