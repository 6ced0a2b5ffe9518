"""What follows a first `docker compose up`, with the services as local processes: another clone, or another region."""

import json
import shutil

import pytest

from isles.ops.compose.share import Share
from support.compose import LocalProject

pytestmark = pytest.mark.long


@pytest.fixture
def project(start, deploy, tmp_path):
    project = LocalProject(start, tmp_path, deploy.parent)
    yield project
    project.down()


def test_a_second_clone_changes_nothing_until_it_claims_the_run(project, tmp_path):
    assert project.up("prepare", FLAGS="--seed 3") is None
    shares = {path: path.read_bytes() for path in (tmp_path / "volumes").glob("*/flags.json")}
    project.folder = shutil.copytree(project.folder, tmp_path / "second")
    shutil.rmtree(tmp_path / "containers")  # Compose replaces them, since their mounts differ

    refused = project.up("prepare", FLAGS="--seed 4")
    error, stop = map(json.loads, refused.output.splitlines())
    assert stop["event"] == "start.refused"
    assert error["text"].endswith(": docker compose run --rm keys claim")
    assert shares
    assert shares == {path: path.read_bytes() for path in shares}
    project.run("keys", project.services()["keys"], ["claim"]).finish()
    assert project.up("prepare", FLAGS="--seed 3") is None


def test_a_region_is_emptied_although_the_check_has_kept_its_variables(project):
    (project.folder / ".env").write_text("EU=0\nASIA=1\nEU=2\nASIA=0\n")
    assert project.up("keys", ASIA="1") is None  # as after --no-recreate
    shares = {name: Share.read(project.volume(f"keys-relay-{name}")) for name in ("us", "eu", "asia")}
    assert [name for name, share in shares.items() if share.is_unused] == ["asia"]


def test_the_relay_of_a_region_without_workers_joins_only_when_it_is_needed(project):
    assert project.up("broker", ASIA="0") is None
    services = project.services(ASIA="0")
    for name in ("relay-asia", "relay-us"):
        project.running[name] = project.run(name, services[name])
    project.running["relay-us"].expect("link.joined")
    assert not project.running["relay-asia"].output
    project.running["worker-asia"] = project.run("worker-asia", services["worker-asia"])  # as after --scale
    project.running["relay-asia"].expect("link.joined")
