"""examples/project on a real Docker engine, as docs/guides/compose-project.md shows it.

It needs `docker compose` and a package index, and builds the images `isles-broker` and `isles-train`. DOCKER_HOST,
TORCH_SOURCE and PYTHON_IMAGE apply. Under root, another user owns the clone, and reads and deletes the results.
"""

import hashlib
import json
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from support.ports import free_ports
from support.wait import WAIT_SECONDS, until

pytestmark = [pytest.mark.long, pytest.mark.soak, pytest.mark.timeout(3600)]

HOST_USER = {"user": 1234, "group": 1234, "extra_groups": []} if os.geteuid() == 0 else {}
FLAGS = "--requirements requirements.txt --forward-env RATINGS_KEY -- python -m ratings.train"
CLEAR_LINE = "\x1b[2K"
"""Some releases of Compose begin each line with it."""
SECRET = "not-for-$logs"
EDIT = """
import hashlib, os, tempfile
with open(tempfile.mkstemp(dir=".", prefix="edited-")[0], "w") as file:  # which only its owner may read
    file.write(hashlib.sha256(os.environ["RATINGS_KEY"].encode()).hexdigest())
"""


class Clone:
    def __init__(self, folder):
        self.folder, self.project, self.results = folder, folder.parent / "ratings", folder / "results"

    def compose(self, *words, code=0, **variables):
        done = subprocess.run(
            ["docker", "compose", *words],
            cwd=self.folder,
            env=os.environ | {"PWD": str(self.folder), **variables},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=4 * WAIT_SECONDS,
            check=False,
        )
        assert (done.returncode == 0) == (code == 0), done.stdout + done.stderr
        return done.stdout

    def events(self, name, *services):
        lines = self.compose("logs", "--no-log-prefix", *services).replace(CLEAR_LINE, "").splitlines()
        found = [json.loads(line) for line in lines if line.startswith("{")]
        assert not services or len(found) == len(lines)  # only the follower's summary is plain text
        return [one for one in found if one["event"] == name]

    def await_events(self, name, service, count=1):
        def logs():
            return self.compose("logs", "--tail=30")

        until(lambda: len(self.events(name, service)) >= count, f"{name} in {service}", pause_seconds=2, details=logs)

    def as_host_user(self, *command):
        return subprocess.check_output(command, cwd=self.folder, **HOST_USER)


@pytest.fixture
def clone(request):
    assert shutil.which("docker"), "This test needs Docker, with Compose 2.20 or newer."
    root = request.config.rootpath
    with tempfile.TemporaryDirectory() as name:  # unlike tmp_path, within reach of another user
        home = Path(name)
        tracked = subprocess.check_output(["git", "ls-files", "-z"], cwd=root, text=True)
        for file in filter(None, tracked.split("\0")):
            (home / "isles" / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(root / file, home / "isles" / file)
        clone = Clone(home / "isles")
        shutil.copytree(clone.folder / "examples/project", clone.project)
        subprocess.run([sys.executable, clone.project / "make_data.py", home / "data"], check=True)
        (clone.project / "data").symlink_to("../data")
        (clone.project / "lost").symlink_to("/no/such/folder")
        (clone.folder / ".env").write_text(
            f"COMPOSE_PROJECT_NAME=isles-test-{secrets.token_hex(3)}\nDASHBOARD_ADDRESS=127.0.0.1:{free_ports(1)[0]}\n"
            f"INPUT_DIR=../ratings\nDATA_DIR={home}/data\nRATINGS_KEY='{SECRET}'\nFLAGS={FLAGS}\n"
        )
        subprocess.run(["chmod", "-R", "a+rX", home], check=True)
        if HOST_USER:
            subprocess.run(["chown", "-R", "-h", "1234:1234", home], check=True)
        try:
            yield clone
        finally:
            sys.stderr.write(clone.compose("logs", "--tail=40"))  # shown after a failure
            clone.compose("down", "--volumes", "--timeout=1")


def assert_final(folder):
    """The script's own checkpoint has the weights that isles exports."""
    saved, exported = load_file(folder / "files/checkpoints/last.safetensors"), load_file(folder / "model.safetensors")
    torch.testing.assert_close(saved, exported, rtol=0, atol=0)
    return json.loads((folder / "summary.json").read_text())


def test_a_project_goes_through_a_kill_an_edit_and_a_second_run(clone):
    clone.compose("up", "--build", "--detach", NEXT_RUN="low")
    assert ["link lost" in one["text"] for one in clone.events("input.unreachable", "keys")] == [True]
    assert len(clone.events("requirements.started")) == 1
    for service in ("worker-us", "worker-eu"):
        clone.await_events("learner.joined", service)
    clone.await_events("round.committed", "broker", count=4)
    clone.compose("kill", "worker-eu")
    clone.compose("restart", "worker-eu")
    assert "files are in results/files" in clone.compose("run", "--rm", "wait")
    low = assert_final(clone.results)
    assert len(clone.events("learner.joined", "worker-eu")) == 2
    assert len(clone.events("output.printed", "worker-us", "worker-eu")) < 100  # despite the progress bar

    clone.compose("stop")
    model, config = clone.project / "src/ratings/model.py", clone.project / "conf/config.yaml"
    model.write_text(model.read_text() + EDIT)
    clone.compose("up", "--detach", code=1)
    assert "src/ratings/model.py" in clone.events("process.failed", "prepare")[-1]["text"]

    text = config.read_text().replace("lr: 0.001", "lr: 0.01").replace("steps: 30000", "steps: 10000")
    config.write_text(text.replace("data/", f"{clone.folder.parent}/data/"))  # by the host's path, without the link
    clone.compose("up", "--detach", NEXT_RUN="high")
    clone.compose("run", "--rm", "wait")
    high = assert_final(clone.results)
    assert (assert_final(clone.results / "runs/low"), clone.events("requirements.started")) == (low, [])
    assert (low["status"], high["status"]) == ("finished", "finished")
    assert low["val_loss_last"] != high["val_loss_last"]
    assert max(low["val_loss_last"], high["val_loss_last"]) < 0.3  # it starts above 1
    differing = clone.compose("run", "--rm", "wait", "compare", "/results").split()
    assert {"config.lr=0.001", "config.lr=0.01"} <= set(differing)
    assert len({word for word in differing if word.startswith("src/ratings/model.py=")}) == 2

    edited = list(clone.results.glob("files/edited-*"))
    assert (len(edited), list(clone.results.glob("runs/low/files/edited-*"))) == (2, [])
    assert clone.as_host_user("cat", edited[0]).decode() == hashlib.sha256(SECRET.encode()).hexdigest()
    everything = clone.compose("logs") + clone.compose("config")
    assert "not-for-" not in everything + clone.as_host_user("tar", "-c", "results").decode(errors="replace")
    clone.compose("down")
    clone.as_host_user("rm", "-r", "results")
