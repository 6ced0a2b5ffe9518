"""A home without workers and a region on its own machine, as local processes with their real Compose commands."""

import json
import re
import shutil

import pytest

from isles.ops.admin.reconfigure import read_record
from isles.proto.auth.key_files import read_client_key
from support.compose import LocalProject

pytestmark = pytest.mark.long

FLAGS = (
    "--data ./lines.txt --task.layers 1 --task.width 8 --task.heads 1 --context 8 --batch-size 16 --seed 3 --epochs 2 "
    "--sync.interval-steps 8 --require-learners 2"
)


@pytest.fixture
def projects(start, deploy, tmp_path):
    made = []
    for name in ("home", "region"):
        (tmp_path / name).mkdir()
        made.append(LocalProject(start, tmp_path / name, deploy.parent))
    (made[1].folder / ".env").write_text("COMPOSE_FILE=docker-compose.region.yml\n")
    yield made
    for project in reversed(made):
        project.down()


def at_broker(home, *words):
    return home.run("broker", home.services()["broker"], words).finish()


def test_a_region_trains_the_run_that_home_defines_until_it_is_revoked(projects, start_together):
    start_together(2)
    home, region = projects
    (home.folder / "lines.txt").write_text("".join(f"line {number}\n" for number in range(1200)))
    (home.folder / ".env").write_text(f"US=0\nEU=0\nFLAGS={FLAGS}\n")
    assert home.up("broker") is None
    invite = region.folder / "asia.invite"
    printed = at_broker(home, "invite", "--region=asia", "--with-relay", "--broker=broker:7700", f"--output={invite}")
    home.down()
    record = read_record(home.volume("store"))
    assert (record.seed, record.sync.interval_steps, record.task_settings["width"]) == (3, 8, 8)

    assert region.up() is None  # before home, and without the data
    key = read_client_key(invite)
    assert not [path for path in region.volume("keys-worker").iterdir() if key.relay_key.secret in path.read_text()]
    assert (region.volume("masks") / "invite").readlink().name == invite.name
    region.running["relay"].expect("relay.started")
    assert home.up("follower", "evaluator") is None
    region.running["worker"].expect("child.abandoned")
    assert "trains on local data" in region.events("worker", "child.abandoned")[0]["text"]

    shutil.copy(home.folder / "lines.txt", region.folder)
    assert region.up(FLAGS="--data ./lines.txt", WORKERS="2") is None
    for worker in ("worker", "worker-2"):
        region.running[worker].expect("The run has finished")
    home.wait().finish()
    summary = json.loads((home.folder / "results/summary.json").read_text())
    assert summary["status"] == "finished"
    assert summary["val_loss_last"] < summary["val_loss_first"]
    joined = [line for line in region.events("relay", "client.joined") if line["role"] == "worker"]
    assert {(line["id"], line["region"]) for line in joined} == {(f"{key.name}-{number}", "asia") for number in (1, 2)}
    assert {line["learner"] for line in home.events("broker", "contribution.accepted")} == {one["id"] for one in joined}

    revoke = re.search(r"isles (keys revoke \S+)", printed)[1]
    assert "revoked   2 keys" in at_broker(home, *revoke.split(), "--keys=/keys")
    assert "refused this relay" in region.running["relay"].finish(3)


@pytest.mark.parametrize(
    ("files", "text"),
    [({}, "has no file *.invite"), ({"a": 0o600, "b": 0o600}, "a.invite, b.invite"), ({"a": 0o666}, "chmod 600 a.inv")],
)
def test_a_region_without_one_usable_invite_does_not_start(projects, files, text):
    region = projects[1]
    for name, mode in files.items():
        (region.folder / f"{name}.invite").touch()
        (region.folder / f"{name}.invite").chmod(mode)
    assert text in json.loads(region.up().output)["text"]
    assert list(region.running) == ["keys"]
