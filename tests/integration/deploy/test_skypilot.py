"""The SkyPilot task, checked by SkyPilot's own schemas without a network."""

import json
import subprocess
import sys

import pytest
import yaml

SKYPILOT = "skypilot==0.14.1"
"""Installed apart, because it needs an older click than isles does."""
DUMP = """import json, pathlib
from sky.utils import schemas
pathlib.Path("schemas.json").write_text(json.dumps([schemas.get_task_schema(), schemas.get_resources_schema()]))
"""


@pytest.fixture
def task(deploy):
    return yaml.safe_load((deploy / "skypilot.yaml").read_text())


@pytest.mark.soak
def test_the_task_matches_the_schemas(task, machines, start, tmp_path):
    import jsonschema

    python = tmp_path / "sky/bin/python"
    start(sys.executable, "-m", "venv", "--without-pip", "sky").finish()
    subprocess.run([sys.executable, "-m", "pip", "--python", python, "install", "--no-compile", SKYPILOT], check=True)
    start(*machines[0], python, "-Pc", DUMP, SKYPILOT_DISABLE_USAGE_COLLECTION="1").finish()
    schemas = json.loads((tmp_path / "schemas.json").read_text())
    for part, schema in zip((task, task["resources"]), schemas, strict=True):
        validator = jsonschema.Draft202012Validator(schema)
        validator.validate(part)
        assert not validator.is_valid({**part, "misspelt": 1})


@pytest.mark.long
@pytest.mark.parametrize(
    ("driver", "capability", "failure"),
    [
        ("580.65", "8.9", ""),
        ("580.65", "7.0", "capability 7.0 is too old"),
        ("570.17", "12.0", "driver 570 is too old"),
    ],
)
def test_an_old_card_or_driver_stops_the_setup(task, deploy, start, tmp_path, driver, capability, failure):
    programs = {
        "bin/nvidia-smi": f'case "$1" in *=driver_version) echo {driver};; *) echo {capability};; esac',
        "bin/pip": "",
        "bin/uv": 'echo uv "$@"',
        "isles-env/bin/python": f'exec "{sys.executable}" "$@"',
    }
    for name, text in programs.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "scripts").symlink_to(deploy.parent / "scripts")
    output = start("bash", "-c", task["setup"]).finish(1 if failure else 0)
    assert failure in output
    assert ("uv pip install" in output) == (not failure)


def test_the_secret_becomes_a_private_file(task, start, tmp_path):
    (tmp_path / "isles-env/bin").mkdir(parents=True)
    (tmp_path / "isles-env/bin/activate").write_text('torchrun() { echo "$@" "$INVITE"; }')
    secret = 'secret = "$(a)%s*"\n[invite]'
    output = start("bash", "-c", task["run"], INVITE=secret, SKYPILOT_NUM_GPUS_PER_NODE="4").finish()
    file = tmp_path / "worker.invite"
    assert "--max-restarts 8 --nproc-per-node 4 --no-python " in output
    assert f" isles worker --invite {file} " in output
    assert secret not in output
    assert (file.read_text(), file.stat().st_mode & 0o777) == (secret + "\n", 0o600)


@pytest.mark.parametrize(("code", "task_code", "num_starts"), [(0, 0, 1), (11, 1, 2), (12, 12, 1)])
def test_a_worker_that_lost_its_broker_is_not_restarted(task, start, tmp_path, code, task_code, num_starts):
    programs = {
        "torchrun": 'while [[ $1 != --no-python ]]; do shift; done; shift; "$@" || "$@" || exit 1',
        "isles": f'echo "$ISLES_WORKER__BROKER_TIMEOUT_SECONDS"; exit {code}',
    }
    (tmp_path / "isles-env/bin").mkdir(parents=True)
    (tmp_path / "isles-env/bin/activate").write_text("PATH=~/isles-env/bin:$PATH")
    for name, text in programs.items():
        (tmp_path / "isles-env/bin" / name).write_text(f"#!/bin/bash\n{text}\n")
        (tmp_path / "isles-env/bin" / name).chmod(0o755)
    job = start("bash", "-c", task["run"], INVITE="", SKYPILOT_NUM_GPUS_PER_NODE="1", **task["envs"])
    assert job.finish(task_code).split() == num_starts * ["1800"]
