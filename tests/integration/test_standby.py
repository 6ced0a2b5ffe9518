"""An active and a standby broker on real PostgreSQL and S3, with failures during training."""

import json
import signal
from contextlib import closing

import pytest

from isles.ops.admin.key_dir import KeyFolder
from isles.ops.monitor.client import BrokerEndpoint
from isles.proto.auth.key_files import write_client_key
from isles.proto.errors import RefusedError
from isles.proto.messages import AskStatus
from support.broker_pair import BrokerPair
from support.servers import FaultyS3
from support.wait import WAIT_SECONDS, until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

KEEP_ALL = ("--versions-kept", 10_000)
WORKERS = ("direct", "relayed")


@pytest.fixture
def proxy(s3):
    with FaultyS3(s3) as proxy:
        yield proxy


@pytest.fixture
def pair(tmp_path, postgres, s3, proxy):
    with closing(BrokerPair(tmp_path, postgres.url(), s3.url(endpoint=proxy.endpoint), s3.environment)) as pair:
        yield pair
    for path in filter(lambda path: path.is_file(), tmp_path.rglob("*")):
        assert not any(secret.encode() in path.read_bytes() for secret in (postgres.password, s3.secret)), path


def status(address, key):
    with closing(BrokerEndpoint(address, key).connect()) as connection:
        return connection.ask_and_wait(AskStatus(), WAIT_SECONDS, address=address)


class Training:
    """An outer, a relay, and one worker on each route. None of them is ever restarted."""

    def __init__(self, pair, task):
        self.pair = pair
        keys = {role: pair.keys.add(role, role, 0) for role in ("outer", "relay", "operator")}
        key = pair.keys.add("worker", "worker", 0, relays=["relay"])
        self.operator = "--broker", pair.address, "--key", keys["operator"]
        for name in "ab":
            pair.start_broker(name, *KEEP_ALL)
        self.relay = pair.start(
            "broker", "--upstream", pair.address, "--key", keys["relay"], "--port", 0, "--log-level=debug"
        )
        routes = ("--broker", pair.address), ("--relay", self.relay.wait_for("relay.started")["address"])
        self.outer = pair.start("outer", "--broker", pair.address, "--key", keys["outer"])
        flags = (
            *("--key", key, *task, "--tokens=1B", "--step-seconds=0.2", "--log-level=debug"),
            *("--sync.num-fragments=2", "--sync.interval-steps=6", "--log-every-seconds=0.5"),
        )
        self.workers = [
            pair.start("worker", "--id", name, *route, *flags) for name, route in zip(WORKERS, routes, strict=True)
        ]

    def wait_for_steps(self):
        for worker in self.workers * 3:
            worker.wait_for_next("learner.progressed")

    def wait_for_rounds(self):
        """Wait for more merges than a worker can have open contributions, so that one is of new work."""
        counts = [len(worker.events("contribution.merged")) for worker in self.workers]
        for worker, count in zip(self.workers, counts, strict=True):
            worker.wait_for("contribution.merged", after=count + 2)

    def stop(self):
        for process in (*self.workers, self.outer, self.relay):
            assert process.poll() is None
            process.terminate()
            process.output()


def lose_the_machine(pair, training):
    name = pair.active()
    pair.destroy(name)
    training.wait_for_rounds()
    pair.start_broker(name, *KEEP_ALL)


def freeze_and_wake(pair, training):
    frozen = pair.brokers[pair.active()]
    frozen.send_signal(signal.SIGSTOP)
    training.wait_for_rounds()
    counts = {name: len(frozen.events(name)) for name in ("broker.demoted", "broker.standby")}
    frozen.send_signal(signal.SIGCONT)
    for name, count in counts.items():
        frozen.wait_for(name, after=count)


def restart_the_database(pair, training, postgres):
    postgres.stop()
    try:
        until(lambda: all(pair.probe(name) == (200, "standby") for name in "ab"), "both brokers to stand by")
        training.wait_for_steps()
    finally:
        postgres.start()
    training.wait_for_rounds()


def slow_and_fail_the_bucket(pair, training, proxy):
    proxy.delay_seconds = 0.5
    training.wait_for_rounds()
    name = pair.active()
    count = len(pair.brokers[name].events("store.unavailable"))
    proxy.delay_seconds, proxy.is_failing = 0, True
    pair.brokers[name].wait_for("store.unavailable", after=count)
    pair.destroy(name)  # with uploads that only its disk has
    pair.active()
    training.wait_for_steps()
    assert proxy.num_failed
    proxy.is_failing = False
    training.wait_for_rounds()


def test_training_survives_the_loss_of_a_broker_the_database_and_the_bucket(pair, postgres, proxy, small_run):
    training = Training(pair, small_run.task)
    training.wait_for_rounds()
    lose_the_machine(pair, training)
    freeze_and_wake(pair, training)
    restart_the_database(pair, training, postgres)
    slow_and_fail_the_bucket(pair, training, proxy)
    training.stop()

    def events(*names):
        return [line for process in pair.processes for line in process.events(*names)]

    assert not events("process.failed", "blob.corrupt", "contribution.rejected", "learner.reset", "way.changed")
    assert not [line for line in events("message.refused") if line["code"] == "internal"]
    committed = [(line["fragment"], line["version"]) for line in events("round.committed")]
    assert len(committed) == len(set(committed))

    log = pair.folder / "all.jsonl"
    log.write_text("\n".join(process.log.read_text() for process in pair.processes))
    findings = json.loads(pair.start("check", pair.index, "--log", log, "--json").output())["findings"]
    assert [one["promise"] for one in findings if one["verdict"] != "holds"] == ["restarts are counted"]
    pair.start("replay", *training.operator).output()

    KeyFolder(pair.folder / pair.active() / "keys", pair.index).revoke("worker")
    pair.start("store", "copy", pair.index, "copy").output()
    embedded = pair.start("broker", "--store", "copy", "--keys", pair.keys.path, "--port", 0)
    assert embedded.wait_for("keys.changed")["num_keys"] == 3, "a stale folder brought a revoked key back"


def test_sigterm_hands_over_without_waiting_for_the_lease(pair):
    key = pair.keys.add("me", "operator", 0)
    for name in "ab":
        pair.start_broker(name, "--failover-seconds", 3600)
    assert [pair.probe(name, "/active") for name in "ab"] == [(200, "active"), (503, "standby")]
    pair.brokers["a"].terminate()
    pair.brokers["a"].output()
    assert status(pair.address, key).broker_incarnation == pair.brokers["b"].wait_for("broker.started")["incarnation"]
    pair.start("doctor", "--broker", pair.address, "--key", key, "--timeout", 60).output()


def test_invitations_and_revocations_outlive_both_brokers(pair):
    revoked = [pair.keys.add(name, "operator", 0) for name in ("by-folder", "by-index")]
    for name in "ab":
        pair.start_broker(name)
    invited = pair.folder / "invited.key"
    write_client_key(invited, KeyFolder(pair.folder / "a/keys", pair.index).issue("invited", "operator", 1))
    pair.start("keys", "revoke", "by-index", "--keys", "a/keys", "--index", pair.index).output()
    KeyFolder(pair.folder / "b/keys").revoke("by-folder")
    until(lambda: len(KeyFolder(pair.folder / "a/keys").allowed().keys) == 1, "the standby's revocation")
    for name in "ab":
        pair.destroy(name)
    pair.start_broker("b")  # with the original folder
    assert status(pair.address, invited).broker_incarnation
    for key in revoked:
        with pytest.raises(RefusedError, match="not in the allow-list"):
            status(pair.address, key)


def test_a_broker_with_other_keys_than_the_active_one_does_not_start(pair):
    KeyFolder(pair.folder / "other").make(0)
    command = "broker", "--index", pair.index, "--blobs", pair.blobs, "--port", 0, "--failover-seconds", 3600
    keyless = pair.start(*command, "--store", "keyless")
    keyless.wait_for("broker.started")
    assert "has no keys" in pair.start(*command, "--keys", "other").output(2)
    keyless.terminate()
    keyless.output()
    pair.start_broker("a")
    for flags in (("--keys", "other"), ()):
        assert "Broker key mismatch" in pair.start(*command, *flags).output(2)
