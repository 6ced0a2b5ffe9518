"""A worker that has lost its broker reads the addresses in its invite again."""

from contextlib import closing

import pytest

from isles.proto.auth.key_files import write_client_key
from isles.proto.auth.keys import Invite
from isles.proto.messages import Channel, Hello
from isles.proto.transport import broker_group
from isles.proto.transport.dial import InviteFollower
from isles.workers.environment import FROM_ENV, resolve_connection
from isles.workers.settings import WorkerSettings
from support.keyed_broker import echo, echo_broker, make_keys, receive, until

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
            until(lambda: not client.poll(0.1) and client._is_silent())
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
            until(lambda: not connection.poll(0.02) and connection.address == str(second.address))
        with closing(route.connect(HELLO)) as later:
            assert later.address == str(second.address)


def test_an_address_given_beside_the_invite_is_never_replaced(invite):
    assert [route.follows_invite for route in routes(invite("a:1"), broker="b:1")] == [False, False]
    assert not WorkerSettings(invite=invite("a:1"), relay="b:1").route.follows_invite
