"""A worker that has lost its broker reads the addresses in its invite again."""

import os
import socket
from contextlib import closing

import pytest

from isles.proto.auth.key_files import write_client_key
from isles.proto.auth.keys import Invite
from isles.proto.messages import Channel, Hello
from isles.proto.observability.logs import ListLogger
from isles.proto.transport import broker_group
from isles.proto.transport.address import Address
from isles.proto.transport.dial import InviteFollower
from isles.proto.transport.hop_failures import HOP_FAILURES
from isles.workers.learner.environment import FROM_ENV, resolve_connection
from isles.workers.learner.settings import WorkerSettings
from support.keyed_broker import echo, echo_broker, make_keys, receive
from support.wait import until

HELLO = Hello(role="worker", id="eu", incarnation="ab" * 8)


@pytest.fixture
def keys():
    return make_keys()


@pytest.fixture
def invite(tmp_path, keys):
    def write(broker, relay=None):
        addresses = Invite(region="eu", broker=str(broker), relay=relay and str(relay))
        write_client_key(path, keys[1].model_copy(update={"invite": addresses, "relays": keys[1].broker}))
        return path

    path = tmp_path / "eu.invite"
    return write


@pytest.fixture
def short_silence(monkeypatch):
    monkeypatch.setattr(broker_group, "SILENT_SECONDS", 0.05)


@pytest.mark.usefixtures("short_silence")
@pytest.mark.parametrize("is_relay", [False, True])
def test_a_client_follows_its_invite_past_a_half_written_file(keys, invite, is_relay):
    with echo_broker(*keys, notice=b"new") as new:
        with echo_broker(*keys) as old:
            follower = InviteFollower(str(old.address), path := invite(old.address, old.address), is_relay=is_relay)
            client = follower.dial()
            echo(client)
        with closing(client):
            path.write_text('name = "e')
            until(lambda: not client.poll(0.1) and client._is_silent(), "silence", pause_seconds=0)
            assert follower.address == str(old.address)
            invite(*((old.address, new.address) if is_relay else (new.address,)))
            receive(client, Channel.EVENTS, b"new")
            echo(client, Channel.BULK)
            assert follower.address == str(new.address)


def test_an_edit_does_not_disconnect_a_broker_that_answers(keys, invite, monkeypatch):
    monkeypatch.setattr(broker_group, "SILENT_SECONDS", 600)
    with echo_broker(*keys) as old, echo_broker(*keys) as new:
        follower = InviteFollower(str(old.address), invite(old.address), is_relay=False)
        with closing(follower.dial()) as client:
            invite(new.address)
            echo(client)
            assert follower.address == str(old.address)


def routes(path, **given):
    yield WorkerSettings(invite=path, **given).route
    yield resolve_connection(path, given.get("broker", FROM_ENV), FROM_ENV, FROM_ENV)[0]


@pytest.mark.usefixtures("short_silence")
def test_a_connection_reports_the_address_that_it_moved_to(keys, invite):
    with echo_broker(*keys) as first, echo_broker(*keys) as second:
        pass
    for route in list(routes(invite(first.address))):
        invite(first.address)
        with closing(route.connect(HELLO)) as connection:
            assert connection.address == str(first.address)
            invite(second.address)
            until(
                lambda: not connection.poll(0.02) and connection.address == str(second.address),
                "the new address",
                pause_seconds=0,
            )
        with closing(route.connect(HELLO)) as later:
            assert later.address == str(second.address)


def test_an_address_given_beside_the_invite_is_never_replaced(invite):
    assert [route.follows_invite for route in routes(invite("a:1"), broker="b:1")] == [False, False]
    assert not WorkerSettings(invite=invite("a:1"), relay="b:1").route.follows_invite


@pytest.fixture
def log(monkeypatch):
    logger = ListLogger()
    monkeypatch.setattr(HOP_FAILURES, "_warn", logger.warning)
    monkeypatch.setattr(HOP_FAILURES, "_latest", {})
    return logger


def test_an_invite_copied_with_the_wrong_mode_is_reported_and_followed_after_chmod(invite, log):
    follower = InviteFollower("a:1", invite("a:1"), is_relay=False)
    (path := invite("b:1")).chmod(0o666)
    assert [follower._reread(), follower._reread()] == [None, None]
    [(_, _, fields)] = log.records
    assert f"chmod 600 {path}" in fields["text"]
    path.chmod(0o600)
    assert follower._reread() == Address.parse_all("b:1")


def test_a_mistyped_address_is_reported_and_a_file_from_windows_is_followed(invite, keys, log):
    follower = InviteFollower("a:1", path := invite("a:1"), is_relay=False)
    text = path.read_text()
    path.write_text(text.replace('"a:1"', '"tcp:/b:1"'))
    assert follower._reread() is None
    assert "'tcp:/b:1' is not a valid broker address" in log.records[0][2]["text"]
    assert keys[1].secret not in log.records[0][2]["text"]
    path.write_text(text.replace('"a:1"', '"b:1"'), encoding="utf-8-sig", newline="\r\n")
    assert follower._reread() == Address.parse_all("b:1")


@pytest.mark.parametrize("fault", ["ca", "public"])
def test_a_damaged_invite_does_not_end_a_client_that_dials_again(invite, keys, log, monkeypatch, fault):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with echo_broker(*keys) as broker, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        addresses = f"wss://127.0.0.1:{closed.getsockname()[1]},{broker.address}"
        follower = InviteFollower(addresses, path := invite(addresses), is_relay=False)
        text = path.read_text()
        path.write_text(f'{text}ca = "not PEM"\n' if fault == "ca" else text.replace(keys[1].public, keys[0].public))
        with closing(follower.dial()) as client:
            assert log.records[0][2]["address"] == str(path)
            if fault == "ca":
                echo(client)


@pytest.mark.parametrize(("num_addresses", "milliseconds"), [(1, 2000), (2, 500)])
def test_only_an_invite_with_a_standby_reconnects_faster(keys, invite, num_addresses, milliseconds):
    with echo_broker(*keys) as first, echo_broker(*keys) as second:
        addresses = ",".join([str(first.address), str(second.address)][:num_addresses])
        with closing(InviteFollower(addresses, invite(addresses), is_relay=False).dial()) as client:
            assert client._current._channels[Channel.CONTROL].reconnect_ivl_max == milliseconds
