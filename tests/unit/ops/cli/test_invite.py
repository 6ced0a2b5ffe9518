"""`isles invite`, and how workers and learners read its file."""

import socket
from pathlib import Path
from threading import Event

import pytest

from isles.ops.admin.key_dir import KeyFolder
from isles.ops.cli.main import run
from isles.ops.cli.options import load_config
from isles.ops.run_dir import RunFolder
from isles.proto.auth.key_files import read_client_key, read_invite
from isles.proto.auth.keys import Invite
from isles.proto.client.route import Route
from isles.proto.errors import ConfigError, UnreachableError
from isles.proto.observability.logs import ListLogger
from isles.workers.learner.environment import FROM_ENV, resolve_connection
from isles.workers.trainer.training import await_run

FILE = Path("eu.invite")
BROKERS = "tcp://a.test:7700,tcp://b.test:1,5,9"
ROUTE = Route(BROKERS, FILE, "tcp://relay.test:7700")


@pytest.fixture(autouse=True)
def keys(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = KeyFolder(Path("keys"))
    folder.add("relay-eu", "relay", 0)
    return folder


@pytest.fixture
def invited():
    assert invite("--broker=a.test:7700,b.test:1,5,9 --relay=relay.test:7700 --name=guest") == 0


def invite(flags=""):
    return run(["invite", "--region=EU", *flags.split()])


def run_folder(name, host):
    folder = RunFolder(Path("runs", name))
    KeyFolder(folder.keys).make(0)
    folder.config.write_text(f'[broker]\nbind = "{host}"\nport = 9000\nkeys = "keys"\n')
    return folder


def worker_config(*assignments):
    return load_config(["worker", "run"], file=None, stated=[], assignments=[f"worker.invite={FILE}", *assignments])


def test_an_invite_is_a_private_worker_key_that_can_be_revoked(capsys, invited, keys):
    key = read_client_key(FILE)
    assert FILE.stat().st_mode & 0o777 == 0o600
    assert keys.allowed().find(key.public).role == "worker"
    assert (key.broker, key.relays) == ((keys.broker_public(),), (keys.allowed().of("relay-eu")[0].public,))
    printed = capsys.readouterr().out
    assert key.secret not in printed
    assert run(printed.splitlines()[-1].split()[2:]) == 0
    assert keys.allowed().find(key.public) is None


def test_standard_output_saved_by_a_windows_editor_is_an_invite(capsys):
    assert invite("--broker=0.0.0.0:7700,0.0.0.0:7710 --host=2001:db8::7 --output=-") == 0
    FILE.touch(0o600)
    FILE.write_text(capsys.readouterr().out.replace("\n", " \r\n"), encoding="utf-8-sig")
    assert read_invite(FILE).broker == "tcp://[2001:db8::7]:7700,tcp://[2001:db8::7]:7710"


def test_the_default_is_the_only_live_run(capsys):
    with run_folder("a", "0.0.0.0"):
        with run_folder("b", "127.0.0.1"):
            assert invite() == 2
            assert "runs/a, runs/b" in capsys.readouterr().err
        assert invite() == 0
    assert read_invite(FILE).broker == f"tcp://{socket.gethostname()}:9000"


def test_a_run_folder_wins_over_the_variables_of_another_run(monkeypatch, capsys):
    monkeypatch.setenv("ISLES_BROKER__KEYS", "keys")
    monkeypatch.setenv("ISLES_WORKER__BROKER", "other.test:1")
    folder = run_folder("a", "127.0.0.1")
    assert invite("runs/a") == 0
    assert read_invite(FILE).broker == "tcp://127.0.0.1:9000"
    assert read_client_key(FILE).broker == (KeyFolder(folder.keys).broker_public(),)
    assert "cannot reach a loopback address" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ("", "No run is live"),
        ("runs/none", "No run has started"),
        ("runs/a --host=a.test", "--bind 0.0.0.0"),
        ("--keys=keys", "Pass --broker"),
        ("--broker=0.0.0.0:7700", "--host"),
        ("--broker=a.test:1 --host=b.test:2", "For a port"),
        ("--broker=a.test:1,b.test:1 --host=c.test", "different hosts"),
        ("--broker=a.test:1 --keys=typo", "no key folder"),
        ("--broker=a.test:1 --region=../x", "not a valid name"),
        ("--broker=a.test:1 --name=relay-eu", "role"),
        ("--broker=a.test:1 --relay=r.test:1 --relay-name=x", "no relay key"),
        ("--broker=a.test:1 --output=keys/broker.key", "already exists"),
        ("--broker=a.test:1 --output=no/folder", "Cannot create"),
    ],
)
def test_bad_input_changes_no_file(flags, text, capsys):
    def files():
        return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}

    run_folder("a", "127.0.0.1")
    before = files()
    assert invite(flags) == 2
    assert text in capsys.readouterr().err
    assert files() == before


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, (ROUTE, "eu")),
        ({"BROKER": "", "KEY": "", "REGION": "us"}, (ROUTE, "us")),
        ({"BROKER": "tunnel.test:1"}, (Route("tunnel.test:1", FILE), "eu")),
    ],
)
def test_workers_and_learners_read_the_variables_alike(invited, monkeypatch, variables, expected):
    for name, value in {"INVITE": str(FILE), **variables}.items():
        monkeypatch.setenv(f"ISLES_WORKER__{name}", value)
    settings = worker_config().sections["worker"]
    assert (settings.route, settings.region) == resolve_connection(*[FROM_ENV] * 4) == expected
    assert resolve_connection(str(FILE), *[FROM_ENV] * 3) == (ROUTE, "eu")
    assert resolve_connection(FROM_ENV, "own.test:1", None, "x") == (Route("own.test:1"), "x")


def test_a_second_key_a_plain_key_and_a_task_in_the_file_are_refused(invited):
    with pytest.raises(ConfigError, match="Give only one"):
        worker_config("worker.key=other.key")
    with pytest.raises(ConfigError, match="no addresses"):
        worker_config("worker.invite=keys/relay-eu.key")
    FILE.write_text(FILE.read_text() + 'task = "module:function"\n')
    with pytest.raises(ConfigError, match="task is not a known field"):
        worker_config()


def test_up_refuses_an_invite(invited, capsys):
    assert run(["up", f"--set=worker.invite={FILE}"]) == 2
    assert "use `isles worker`" in capsys.readouterr().err


def test_an_invited_worker_starts_a_run_only_with_a_budget(invited, monkeypatch):
    def read(answers, *assignments):
        return await_run.read_or_await(answers, worker_config(*assignments), ListLogger(), Event())

    monkeypatch.setattr(await_run, "POLL_SECONDS", 0)
    assert read(iter([None, None, "record"]).__next__) == "record"
    assert read(lambda: None, "run.tokens=1M") is None
    with pytest.raises(UnreachableError, match="No run has started"):
        read(lambda: None, "worker.join_timeout_seconds=0.01", "worker.relay_timeout_seconds=0.001")


def test_a_regions_invite_has_two_keys_that_one_command_revokes(capsys, keys):
    assert invite("--broker=a.test:7700 --with-relay") == 0
    worker, relay = read_client_key(FILE).split_region()
    assert [keys.allowed().find(key.public).role for key in (worker, relay)] == ["worker", "relay"]
    assert (worker.relays, worker.relay_key, relay.broker) == ((relay.public,), None, (keys.broker_public(),))
    assert worker_config().sections["worker"].route == Route("tcp://a.test:7700", FILE)  # it also works without a relay
    printed = capsys.readouterr().out
    assert relay.secret not in printed
    assert run(printed.splitlines()[-1].split()[2:]) == 0
    assert [key.name for key in keys.allowed()] == ["relay-eu"]


def test_rotating_a_regions_invite_retires_both_old_keys(keys):
    keys.issue_region("guest", 1)
    newest = keys.issue_region("guest", 2).model_copy(update={"invite": Invite(region="eu", broker=BROKERS)})
    assert keys.retire("guest") == 2
    assert {key.public for key in keys.allowed() if key.name != "relay-eu"} == {
        key.public for key in newest.split_region()
    }


@pytest.mark.parametrize("flags", ["--relay=relay.test:7700", "--name=relay-eu", f"--name={'n' * 64}"])
def test_a_regions_invite_that_fails_leaves_no_key_or_file(keys, flags):
    before = keys.allowed()
    assert invite(f"--broker=a.test:7700 --with-relay --output=new.invite {flags}") == 2
    assert (keys.allowed(), Path("new.invite").exists()) == (before, False)
