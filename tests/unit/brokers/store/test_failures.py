"""Whole brokers, in threads of this process, while PostgreSQL, S3 or a standby fails."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from isles.brokers.service import _Server
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.cluster.connection import Connection
from isles.brokers.store.urls import IndexUrl
from isles.ops.monitor.client import BrokerEndpoint
from isles.proto.messages import AskStatus, Status
from isles.proto.observability.logs import ListLogger
from support.broker_harness import blob_of
from support.broker_pair import probe
from support.ports import free_ports
from support.servers import FaultyS3
from support.wait import WAIT_SECONDS, until

pytestmark = pytest.mark.long
EXPIRED = b"<Error><Code>ExpiredToken</Code><Token-0>the-session-token</Token-0></Error>"


@pytest.fixture
def proxy(s3):
    """A proxy that, while `is_denying`, refuses each key of a deletion as S3 does."""
    with FaultyS3(s3) as proxy:

        class Handler(proxy.RequestHandlerClass):
            def do_POST(self):  # noqa: N802
                if not (proxy.is_denying and self.path.endswith("?delete")):
                    return self.forward()
                keys = re.findall(rb"<Key>.*?</Key>", self.rfile.read(int(self.headers["Content-Length"])))
                errors = b"".join(
                    b"<Error>%s<Code>AccessDenied</Code><Message>No</Message></Error>" % key for key in keys
                )
                self.send_response_only(200)
                self.end_headers()
                return self.wfile.write(b"<DeleteResult>%s</DeleteResult>" % errors)

        proxy.RequestHandlerClass, proxy.is_denying = Handler, False
        yield proxy


@pytest.fixture
def run(cluster, s3, proxy):
    return cluster(s3.url(endpoint=proxy.endpoint))


@pytest.fixture
def start(run, postgres, tmp_path, monkeypatch):
    """Start a broker, and wait until it is active or standing by."""
    monkeypatch.setattr("isles.brokers.store.cluster.upkeep.IDLE_SECONDS", 0.2)
    monkeypatch.setattr("isles.brokers.standby.CLAIM_SECONDS", WAIT_SECONDS)
    monkeypatch.setattr("isles.brokers.monitoring.alerts.STANDBY_GRACE_SECONDS", 0.0)
    monkeypatch.setattr("isles.brokers.store.cluster.standbys.SILENT_SECONDS", 600.0)

    def start(**changes):
        port, logger, stop = free_ports(4)[0], ListLogger(), threading.Event()
        places = {"index": postgres.url(run.place.schema), "blobs": str(run.blobs), "store": tmp_path / str(port)}
        settings = BrokerSettings(port=port, health_port=port + 3, failover_seconds=600, **places | changes)
        done = stack.enter_context(ThreadPoolExecutor(1)).submit(_Server(settings, logger, stop).serve_shared)
        stack.callback(stop.set)

        def has_logged(*names):
            assert not done.done(), done.exception()
            return set(names) & set(logger.events())

        until(lambda: has_logged("broker.started", "broker.standby"), "the broker")
        return SimpleNamespace(port=port, stop=lambda: (stop.set(), done.result(WAIT_SECONDS)), has_logged=has_logged)

    with ExitStack() as stack:
        yield start


def ask(broker):
    address = f"tcp://127.0.0.1:{broker.port}"
    with closing(BrokerEndpoint(address, None).connect()) as connection:
        return connection.ask_and_wait(AskStatus(), WAIT_SECONDS, address=address)


def alerts(broker, *names):
    """Wait until exactly these alerts are active, and return their texts."""

    def find():
        texts = {one.name: one.text for one in ask(broker).warnings if one.name != "store.filling"}
        return texts.keys() == set(names) and [texts]

    return until(find, names)[0]


@pytest.mark.parametrize(
    ("fault", "repair"),
    [
        ("REVOKE ALL ON ALL TABLES IN SCHEMA {} FROM isles", "GRANT ALL ON ALL TABLES IN SCHEMA {} TO isles"),
        ("REVOKE ALL ON {}.blobs FROM isles", "GRANT ALL ON {}.blobs TO isles"),
        ("ALTER TABLE {}.blobs RENAME TO gone", "ALTER TABLE {}.gone RENAME TO blobs"),
    ],
)
def test_brokers_step_down_after_an_sql_error_and_recover(run, start, postgres, fault, repair):
    brokers = start(), start()
    with postgres.connect() as database:
        database.execute(fault.format(f'"{run.place.schema}"'))
        until(lambda: brokers[0].has_logged("broker.demoted"), "the demotion")
        until(lambda: probe(brokers[0].port + 3, "/active") == (503, "standby"), "the probe")
        database.execute(repair.format(f'"{run.place.schema}"'))

    def serving():
        assert all(one.has_logged("broker.started", "broker.standby") for one in brokers)
        return [one for one in brokers if probe(one.port + 3, "/active") == (200, "active")]

    both = SimpleNamespace(port=f"{brokers[0].port},tcp://127.0.0.1:{brokers[1].port}")
    assert isinstance(ask(both), Status)
    assert len(until(serving, "an active broker")) == 1


def test_refused_deletes_and_expired_credentials_are_separate_alerts(run, start, proxy, s3):
    store = run.open()
    store.blobs.write(1, 0, b"pruned")
    store.blobs.finish(1, blob_of(b"pruned"))
    store.index.put_blob(blob_of(b"pruned"), 0.0)
    store.close()
    proxy.is_denying = True
    broker = start()
    assert "(AccessDenied), so the bucket grows" in alerts(broker, "store.deletes_refused")["store.deletes_refused"]
    until(lambda: ask(broker).store.num_deletions_waiting == 1, "the deletion")

    proxy.failure, proxy.is_failing = (400, EXPIRED), True
    text = alerts(broker, "store.deletes_refused", "store.unavailable")["store.unavailable"]
    assert re.fullmatch(r"S3 refused .*ExpiredToken\)\. Renew the credentials [^.]*\.", text)
    assert [secret for secret in ("the-session-token", s3.key, s3.secret) if secret in text] == []

    proxy.is_failing = proxy.is_denying = False
    alerts(broker)
    assert ask(broker).store.num_deletions_waiting == 0
    assert not [key for key in s3.keys(run.blobs) if blob_of(b"pruned").digest in key]


def test_missing_delete_permission_raises_an_alert_at_the_start(start, proxy):
    proxy.is_denying = True
    alerts(start(), "store.deletes_refused")


def test_a_blob_that_the_bucket_lost_is_an_alert_before_anyone_reads_it(run, start):
    store = run.open()
    store.blobs.write(1, 0, b"lost")
    store.blobs.finish(1, blob := blob_of(b"lost"))
    store.index.put_blob(blob, 1.0)
    store.close()
    store.blobs._bucket.delete(store.index.objects[blob.digest])
    assert blob.digest[:12] in alerts(start(), "store.damaged")["store.damaged"]


def test_a_lost_standby_is_an_alert_until_it_is_replaced(start):
    def wait_for_standbys(broker, count):
        until(lambda: ask(broker).store.num_standbys == count, f"{count} standbys")

    first = start()
    assert ask(first).store.num_standbys == 0
    for _ in range(2):
        second = start()
        wait_for_standbys(first, 1)
        alerts(first)
        second.stop()
        assert "Only 0 of 1" in alerts(first, "standby.lost")["standby.lost"]
    first.stop()
    alone = start()
    assert [one for one in ask(alone).warnings if one.name == "standby.lost"] == []


def test_a_broker_that_loses_s3_hands_over(start, proxy, monkeypatch):
    monkeypatch.setattr("isles.brokers.store_watch.HAND_OVER_SECONDS", 0.0)
    start()
    second = start()
    proxy.failure, proxy.is_failing = (400, EXPIRED), True
    until(lambda: second.has_logged("broker.started"), "the takeover")
    until(lambda: ask(second).store.num_standbys == 1, "the first broker to stand by")
    alerts(second, "store.unavailable")
    assert not second.has_logged("broker.demoted")


def test_no_setting_outlives_a_transaction_or_is_needed_from_an_earlier_one(run, postgres):
    """This is what transaction pooling requires."""
    with closing(Connection(IndexUrl.parse(postgres.url(run.place.schema)))) as connection:
        session = connection._connection
        session.execute("SET search_path = other; SET default_transaction_isolation = serializable")
        before = session.execute("SELECT name, setting FROM pg_settings").fetchall()
        sql = "SELECT current_schema(), current_setting('transaction_isolation') FROM broker_lease"
        for statement in (sql, f"BEGIN; {sql}", sql):
            assert connection.run(statement) == [(run.place.schema, "read committed")]
        connection.run("COMMIT")
        assert session.execute("SELECT name, setting FROM pg_settings").fetchall() == before
