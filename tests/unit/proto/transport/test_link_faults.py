"""Resets, closed ports and packet loss, as a client's transport finds and reports them."""

import socket
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from isles.ops.chaos.proxy import Network
from isles.proto.client.link_warnings import BBR_COMMAND, LinkWarnings
from isles.proto.messages import Channel, SyncChoices, VersionInfo, VersionReply
from isles.proto.observability.logs import ListLogger
from isles.proto.transport import link_state
from isles.proto.transport.address import Address
from isles.proto.transport.dial import dial_with_key
from isles.proto.transport.handshake import HandshakeState, Outcome
from isles.proto.transport.link_state import CLOSED_SECONDS, ChannelWatch, LinkState, TcpSample
from isles.proto.transport.zmq_transport import ZmqBroker, ZmqClient
from support.keyed_broker import echo, echo_broker, make_keys
from support.platforms import needs_linux
from support.ports import free_ports
from support.wait import until

THROTTLED = TcpSample("cubic", True, rtt_seconds=0.152, min_rtt_seconds=0.15, num_sent=20_000, num_retransmitted=20)


def watch_with(*channels):
    watch = ChannelWatch()
    for channel in channels:
        watch.opened(channel, 0.0)
    return watch


def test_a_port_is_closed_from_a_while_after_control_opens_until_it_opens():
    watch = watch_with(Channel.CONTROL, Channel.EVENTS)
    assert watch.closed(CLOSED_SECONDS - 1) == []
    assert watch.closed(CLOSED_SECONDS) == [Channel.BULK]
    watch.opened(Channel.BULK, 99.0)
    assert watch.closed(99.0) == []
    assert watch.resets == {Channel.BULK: 1}
    watch.lost(Channel.BULK, 100.0)
    assert watch.closed(101.0) == []
    assert watch.closed(100.0 + CLOSED_SECONDS) == [Channel.BULK]


def test_an_outage_closes_no_port_and_ends_when_both_channels_are_back():
    watch = watch_with(*Channel)
    for channel in Channel:
        watch.lost(channel, 1.0)
    assert watch.closed(500.0) == []
    watch.opened(Channel.BULK, 500.0)
    assert not watch.resets
    watch.opened(Channel.CONTROL, 501.0)
    assert watch.resets == {Channel.CONTROL: 1, Channel.BULK: 1}
    assert watch.closed(502.0) == []


def test_a_closed_port_does_not_change_the_address_family():
    state = HandshakeState(None, has_name=True)
    state.handle(Channel.CONTROL, Outcome.OPENED, 0.0)
    for now in range(200):
        state.handle(Channel.BULK, Outcome.RETRIED, now)
        assert not state.due(now)


def test_a_client_names_a_closed_port_until_it_opens(monkeypatch):
    monkeypatch.setattr(link_state, "CLOSED_SECONDS", 0.0)
    [port] = free_ports(1)
    with (
        closing(ZmqBroker("127.0.0.1")) as broker,
        closing(ZmqClient(replace(broker.address, bulk_port=port))) as client,
    ):
        named = (f"tcp://127.0.0.1:{port}",)
        until(lambda: client.link.closed_ports == named, "the closed port", between=lambda: client.poll(0.02))
        with closing(ZmqBroker("127.0.0.1", (0, port, 0))):
            until(lambda: not client.link.closed_ports, "the open port", between=lambda: client.poll(0.02))


@pytest.fixture(params=["tcp", "websocket", "standby"])
def proxied(request, monkeypatch):
    """A connected client, and the proxy between it and its broker."""
    monkeypatch.setenv("no_proxy", "*")
    keys, ports = make_keys(), []
    with ExitStack() as stack:
        broker = stack.enter_context(
            echo_broker(*keys, prepare=lambda one: ports.append(one.open_websocket_port("127.0.0.1", 0).port))
        )
        upstream = Address("127.0.0.1", *ports * 3) if request.param == "websocket" else broker.address
        network = stack.enter_context(closing(Network(upstream, ["link"])))
        network.start()
        near = network.addresses["link"]
        standby = Address("127.0.0.1", *free_ports(3))
        address = {"tcp": f"{near}", "websocket": f"ws://127.0.0.1:{near.control_port}", "standby": f"{near},{standby}"}
        client = stack.enter_context(closing(dial_with_key(address[request.param], keys[1])))
        echo(client)
        echo(client, Channel.BULK, bytes(1 << 20))
        yield client, network


def test_a_reset_is_reported_once_the_connections_are_back(proxied):
    client, network = proxied
    assert client.link.bulk_resets == 0
    network.reset("link")
    until(
        lambda: client.link.control_resets and client.link.bulk_resets, "the reset", between=lambda: client.poll(0.02)
    )


@needs_linux
def test_the_kernel_counters_are_those_of_the_bulk_connection(proxied):
    client, _ = proxied
    until(lambda: client.link.tcp and client.link.tcp.num_sent > 16, "a sample", between=lambda: client.poll(0.02))
    with socket.socket() as plain:
        default = plain.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0").decode()
    tcp = client.link.tcp
    assert tcp.congestion_control == default
    assert 0 < tcp.min_rtt_seconds <= tcp.rtt_seconds
    assert tcp.num_retransmitted < tcp.num_sent < 2000


def test_closed_ports_are_logged_once_with_their_end():
    warnings = LinkWarnings("relay", log := ListLogger(), 0.0)
    for closed in ((), ("tcp://home:7701",), ("tcp://home:7701",), (), ()):
        warnings.check(LinkState(closed_ports=closed), 0.0)
    assert log.events() == ["port.closed", "port.opened"]
    assert "This relay cannot connect to tcp://home:7701," in str(log.records)


def log_of(tcp, *, every=1, limit="schedule"):
    """Return the log of ten minutes in which each `every`-th second has this sample."""
    warnings = LinkWarnings("worker", log := ListLogger(), 0.0)
    choices = SyncChoices(merge_rule="mean", interval_limit=limit)
    warnings.see(VersionReply(head=VersionInfo(fragment=0, version=1, parameters_digest="0" * 64), choices=choices))
    for now in range(600):
        warnings.check(LinkState(tcp=tcp._replace(is_window_full=False) if now % every else tcp), now)
    return log


def test_loss_with_cubic_gets_advice_once():
    log = log_of(THROTTLED)
    assert log.events() == ["link.lossy"]
    assert all(part in str(log.records) for part in (BBR_COMMAND, "both ends", "--upstream-connections", "0.1 %"))


def test_occasional_uploads_get_advice_only_if_they_set_the_interval():
    assert log_of(THROTTLED, every=8).events() == []
    assert log_of(THROTTLED, every=8, limit="link").events() == ["link.lossy"]


@pytest.mark.parametrize(
    "change",
    [
        {"congestion_control": "bbr"},
        {"num_retransmitted": 0},
        {"is_window_full": False},
        {"rtt_seconds": 0.25},
        {"rtt_seconds": 0.001, "min_rtt_seconds": 0.001},
    ],
    ids=["bbr", "no loss", "idle", "full link", "local network"],
)
def test_there_is_no_advice_where_bbr_would_not_help(change):
    assert log_of(THROTTLED._replace(**change)).events() == []
