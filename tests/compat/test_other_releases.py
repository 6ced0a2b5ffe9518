"""Real processes of the newest release and of this version refuse each other, and lose nothing by it."""

import json
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from isles import __version__
from isles.proto.errors import RefusedError
from support.fork_server.client import BIN
from support.ports import free_address
from support.releases import NEWEST, OUTBOX, RELEASED_ISLES, check_out, command_for, file_bytes, unpack
from support.wait import WAIT_SECONDS, until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
NEWEST_VERSION = "0.15.0"
WORKER = "worker --id=us-0 --region=us --key=keys/us-0.key --checkpoint-dir=workers --task.corpus=../corpus"
RELAY = "broker --store=relays/relay-us --key=keys/relay-us.key --region=us"
OPERATOR = "--key=keys/operator.key"


class Fleet:
    """A broker on a stored run, whose relay holds offers and whose workers have checkpoints.

    `at_home` and `elsewhere` are the environment of the release, or None for this version.
    """

    def __init__(self, stack, at_home, elsewhere):
        self.stack, self.at_home, self.elsewhere, self.home = stack, at_home, elsewhere, free_address()
        self.start(at_home, f"broker --store=store --keys=keys --log-file=home.jsonl --port={self.home.control_port}")
        self.alerts()

    def start(self, environment, command, **pipes):
        words = [*command_for(environment), *command.split()]
        process = self.stack.enter_context(subprocess.Popen(words, env=environment, text=True, **pipes))
        self.stack.callback(process.terminate)
        return process

    def run(self, environment, command):
        process = self.start(environment, command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        return process.communicate(timeout=WAIT_SECONDS)[0], process.returncode

    def refuse(self, command):
        """Run a command of the other release. Check that it ends with both versions and the remedy."""
        output, found = self.run(self.elsewhere, command)
        assert found == RefusedError.exit_code, output
        wanted = NEWEST_VERSION, __version__, "Upgrade the older one"
        assert all(text in output.splitlines()[-1] for text in wanted), output
        return output

    def alerts(self):
        output, _ = self.run(self.at_home, f"status --broker={self.home} {OPERATOR} --timeout={WAIT_SECONDS} --json")
        return json.dumps(json.loads(output)["warnings"])


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return check_out(NEWEST, tmp_path_factory.mktemp("release"))


@pytest.fixture
def stack(tmp_path, monkeypatch):
    """Ends the test's processes, and then checks that no checkpoint and no stored offer has changed."""
    unpack(NEWEST, tmp_path)
    monkeypatch.chdir(tmp_path / OUTBOX)
    before = file_bytes("workers", "relays/relay-us/offers")
    with ExitStack() as processes:
        yield processes
    assert file_bytes("workers", "relays/relay-us/offers") == before


def supervised(environment):
    """Return the start of a supervised command. `isles supervise` knows it by the name of its program."""
    if environment is None:
        return str(BIN / "isles")
    (script := Path("isles")).write_text(RELEASED_ISLES[-1])
    return f"{RELEASED_ISLES[0]} -P {script}"


@pytest.mark.parametrize("is_home_new", [True, False], ids=["new broker", "released broker"])
def test_every_role_of_another_release_is_refused(release, stack, is_home_new):
    fleet = Fleet(stack, *((None, release) if is_home_new else (release, None)))
    broker = f"--broker={fleet.home}"
    fleet.refuse(f"status {broker} {OPERATOR}")
    assert "refused" not in fleet.alerts()
    assert "checkpoint folder" in fleet.refuse(f"{WORKER} {broker}")
    fleet.refuse(f"outer --id=far {broker} --key=keys/outer.key")
    fleet.refuse(f"{RELAY} --upstream={fleet.home} --port={free_address().control_port}")
    if is_home_new:
        alerts = fleet.alerts()
        assert all(name in alerts for name in ("worker us-0", "outer far", "relay relay-us in region us")), alerts

    command = f"supervise {supervised(fleet.elsewhere)} {WORKER} {broker}"
    with (log := Path("supervisor.log")).open("w") as file:
        supervisor = fleet.start(fleet.elsewhere, command, stdout=file, stderr=file)
    stack.callback(supervisor.kill)  # that of the release tries for a minute to report the failure
    until(lambda: "child.abandoned" in log.read_text(), "the supervisor to give up")
    [verdict] = (line for line in log.read_text().splitlines() if "child.abandoned" in line)
    assert all(version in verdict for version in (NEWEST_VERSION, __version__))
    assert log.read_text().count("process.started") == 1
    if not is_home_new:
        assert supervisor.wait(WAIT_SECONDS) == RefusedError.exit_code


def test_home_names_the_region_of_a_released_worker_behind_an_upgraded_relay(release, stack):
    fleet, relay = Fleet(stack, None, release), free_address()
    fleet.start(None, f"{RELAY} --store=upgraded --upstream={fleet.home} --port={relay.control_port}")
    until(lambda: '"id": "relay-us"' in Path("home.jsonl").read_text(), "the relay")
    assert "checkpoint folder" in fleet.refuse(f"{WORKER} --relay={relay}")
    assert "a worker in region us" in fleet.alerts()
