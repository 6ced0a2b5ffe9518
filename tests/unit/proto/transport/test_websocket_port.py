"""ZeroMQ clients and a broker on real sockets, with a WebSocket port between them."""

import asyncio
import os
import select
import socket
import socketserver
import struct
import threading
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect

from isles.proto.auth.key_files import generate_pair, write_client_key
from isles.proto.auth.keys import Invite
from isles.proto.client.route import Route
from isles.proto.errors import ConfigError, unanswered
from isles.proto.messages import Channel, Hello
from isles.proto.observability.logs import ListLogger
from isles.proto.transport import (
    broker_group,
    handshake,
    websocket_bridge,
    websocket_port,
    websocket_tunnel,
    zmq_transport,
)
from isles.proto.transport.address import WebSocketAddress
from isles.proto.transport.dial import InviteFollower, dial_with_key
from isles.proto.transport.hop_failures import HOP_FAILURES, HopFailure
from isles.proto.transport.websocket_dial import DialError
from isles.proto.transport.websocket_options import WebSocketOptions
from isles.proto.transport.websocket_tunnel import MESSAGE_BYTES_MAX, SUBPROTOCOL, LoopThread
from isles.proto.transport.zmq_transport import ZmqBroker
from support.keyed_broker import echo, echo_broker, make_keys, receive
from support.platforms import needs_linux
from support.ports import free_ports
from support.wait import WAIT_SECONDS, stay_busy, until


@pytest.fixture(autouse=True)
def log(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    logger = ListLogger()
    monkeypatch.setattr(HOP_FAILURES, "_warn", logger.warning)
    monkeypatch.setattr(HOP_FAILURES, "_latest", {})
    return logger


@pytest.fixture
def keys():
    return make_keys()


@contextmanager
def serve(keys, port=0, notice=b"notice"):
    opened = []
    with echo_broker(
        *keys, prepare=lambda one: opened.append(one.open_websocket_port("127.0.0.1", port)), notice=notice
    ) as broker:
        yield SimpleNamespace(address=opened[0], broker=broker, port=broker._websocket_port)


@pytest.fixture
def served(keys):
    with serve(keys) as found:
        yield found


@pytest.fixture
def dial(keys):
    with ExitStack() as stack:
        yield lambda address, key=keys[1]: stack.enter_context(closing(dial_with_key(str(address), key)))


def poll_until(client, condition):
    return until(lambda: (client.poll(0.02), condition())[1], "the polled client", pause_seconds=0)


def open_raw(address, path="control"):
    return connect(f"{address}/{path}", subprotocols=[SUBPROTOCOL], proxy=None, open_timeout=WAIT_SECONDS)


def open_tcp(address):
    return socket.create_connection((address.host, address.port), WAIT_SECONDS)


def read_to_end(connection):
    with suppress(ConnectionError):
        while connection.recv(1 << 16):
            pass


def receive_to_end(raw):
    with pytest.raises(ConnectionClosed) as closed:  # noqa: PT012
        while True:
            raw.recv(WAIT_SECONDS)
    return closed.value


@pytest.mark.parametrize("is_abstract", [pytest.param(True, marks=needs_linux), False])
def test_all_channels_pass_under_any_prefix_and_nothing_is_left(keys, monkeypatch, leak_watch, is_abstract):
    monkeypatch.setattr(websocket_bridge, "HAS_ABSTRACT_SOCKETS", is_abstract)
    payload = os.urandom(2 << 20)
    with serve(keys) as served, closing(dial_with_key(f"{served.address}/any/prefix/", keys[1])) as client:
        folder = Path(client._bridge._prefix)
        assert is_abstract or folder.stat().st_mode & 0o777 == 0o700
        echo(client)
        assert echo(client, Channel.BULK, payload).payload == payload
        receive(client, Channel.EVENTS, b"notice")
        threads = leak_watch.threads("websocket")
    assert [one.is_alive() for one in threads] == [False, False]
    assert not folder.exists()


def test_small_messages_are_not_delayed_by_nagles_algorithm(served, dial):
    echo(client := dial(served.address))
    echo(client, Channel.BULK), receive(client, Channel.EVENTS, b"notice")
    sockets = [one.transport.get_extra_info("socket") for one in list(served.port._connections)]
    assert [one.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) for one in sockets] == [1, 1, 1]


def test_there_is_no_port_and_no_client_without_a_key(served):
    with closing(ZmqBroker("127.0.0.1")) as broker, pytest.raises(ConfigError, match="requires keys"):
        broker.open_websocket_port("127.0.0.1", 0)
    for address in (served.address, f"{served.broker.address},{served.address}"):
        with pytest.raises(ConfigError, match="needs a key"):
            dial_with_key(str(address), None)
    with pytest.raises(ConfigError, match="needs a key"):  # at the start, although only a failover would dial it
        Route(str(served.address), None, str(served.broker.address)).connect(
            Hello(role="worker", id="a", incarnation="ab" * 8)
        )


def test_a_taken_port_is_reported(served, keys):
    with pytest.raises(ConfigError, match="Choose another --websocket-port"), serve(keys, served.address.port):
        pass


@pytest.mark.parametrize("fault", ["is not in the allow-list", "Broker key mismatch"])
def test_keys_are_checked_from_end_to_end(served, keys, dial, monkeypatch, fault):
    monkeypatch.setattr(handshake, "REFUSED_SECONDS", 0)
    monkeypatch.setattr(zmq_transport, "RECONNECT_MILLISECONDS", 20)
    other = generate_pair()
    wrong = other.model_dump() if "allow" in fault else {"broker": (other.public,)}
    client = dial(served.address, keys[1].model_copy(update=wrong))
    assert fault in poll_until(client, lambda: client.denial)


def test_an_outage_is_logged_once_and_explained_but_denies_nothing(keys, dial, log):
    [port] = free_ports(1)
    client = dial(address := f"ws://127.0.0.1:{port}/")
    for num_outages in (1, 2):
        poll_until(client, lambda: "Connection refused" in HOP_FAILURES.explain(address))
        assert f"Cause: cannot connect to 127.0.0.1:{port} (Connection refused)" in str(unanswered(address, 1))
        with serve(keys, port):
            echo(client)
            assert not HOP_FAILURES.explain(address)
            assert sum("Connection refused" in fields["text"] for _, _, fields in log.records) == num_outages
    assert client.denial is None


def test_a_channel_that_fails_alone_is_logged_and_backs_off(served, dial, monkeypatch, log):
    may_open, open_websocket = threading.Event(), websocket_bridge.open_websocket

    async def refuse_bulk(options, channel, seconds):
        if channel is Channel.BULK and not may_open.is_set():
            raise DialError(HopFailure("websocket", "too many connections", "allow more"))
        return await open_websocket(options, channel, seconds)

    monkeypatch.setattr(websocket_bridge, "open_websocket", refuse_bulk)
    client = dial(served.address)
    poll_until(client, lambda: log.records)
    assert "too many connections" in HOP_FAILURES.explain(str(served.address))
    poll_until(client, lambda: client._bridge._retry_seconds[Channel.BULK] > websocket_bridge.RETRY_SECONDS)
    may_open.set()
    echo(client, Channel.BULK)
    assert not HOP_FAILURES.explain(str(served.address))
    assert len(log.records) == 1


def test_a_list_fails_over_between_schemes(keys, dial, monkeypatch):
    monkeypatch.setattr(broker_group, "SILENT_SECONDS", 0.5)
    [port] = free_ports(1)
    with echo_broker(*keys, notice=b"tcp") as first:
        client = dial(f"ws://127.0.0.1:{port},{first.address}")
        receive(client, Channel.EVENTS, b"tcp")
    with serve(keys, port, b"ws"):
        receive(client, Channel.EVENTS, b"ws")


def test_an_invite_moves_to_a_websocket_address_once_that_is_usable(served, keys, tmp_path, monkeypatch, log):
    def write(address, ca=None):
        write_client_key(path, keys[1].model_copy(update={"invite": Invite(region="eu", broker=address, ca=ca)}))

    monkeypatch.setattr(broker_group, "SILENT_SECONDS", 0.05)
    path = tmp_path / "eu.invite"
    with echo_broker(*keys) as old:
        write(str(old.address))
    follower = InviteFollower(str(old.address), path, is_relay=False)
    with closing(follower.dial()) as client:
        write(f"wss://{served.address.server}", "not PEM")
        poll_until(client, lambda: log.records)
        assert "new address is not used" in log.records[0][2]["text"]
        write(str(served.address))
        receive(client, Channel.EVENTS, b"notice")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_neither_breaks_the_tunnels_nor_keeps_them_open(served, dial):
    client = dial(served.address)
    echo(client)
    ready, is_ready = os.pipe()
    if (child := os.fork()) == 0:
        client._bridge.close()
        os.write(is_ready, b"x")
        stay_busy(WAIT_SECONDS)
        os._exit(0)
    try:
        os.read(ready, 1)
        echo(client)
        client.close()
        until(lambda: not served.port._connections, "the tunnels to close")
        assert os.waitpid(child, os.WNOHANG) == (0, 0)
    finally:
        os.kill(child, 9)
        os.waitpid(child, 0)
        os.close(ready)
        os.close(is_ready)


@needs_linux
def test_the_local_end_serves_only_its_own_user(served, dial, monkeypatch):
    client = dial(served.address)

    def greeting():
        with socket.socket(socket.AF_UNIX) as local:
            local.settimeout(WAIT_SECONDS)
            local.connect(client._bridge.endpoint(Channel.CONTROL).replace("ipc://@", "\0"))
            return local.recv(1)

    assert greeting() == b"\xff"
    other = os.geteuid() + 1
    monkeypatch.setattr(websocket_bridge.os, "geteuid", lambda: other)
    assert greeting() == b""


class Socks5(socketserver.StreamRequestHandler):
    """Requires a login, and leads every request to one port on loopback."""

    def handle(self):
        def field():
            return self.rfile.read(self.rfile.read(1)[0])

        with suppress(OSError, IndexError):
            self.rfile.read(1), field(), self.wfile.write(b"\5\2"), self.rfile.read(1)
            is_known = (field(), field()) == (b"me", b"p@ss")
            self.wfile.write(b"\1\0" if is_known else b"\1\1")
            self.rfile.read(4), self.server.names.append(field()), self.rfile.read(2)
            with open_tcp(self.server.target) as target:
                self.wfile.write(b"\5\0\0\1" + bytes(6))
                other = {target: self.connection, self.connection: target}
                while data := (source := select.select(other, [], [])[0][0]).recv(1 << 16):
                    other[source].sendall(data)


def test_a_socks_proxy_resolves_the_name_and_checks_the_login(served, keys, monkeypatch, log):
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Socks5) as proxy:
        proxy.names, proxy.target, address = [], served.address, f"ws://localhost:{served.address.port}"
        threading.Thread(target=proxy.serve_forever, args=(0.02,)).start()
        try:
            monkeypatch.setenv("all_proxy", f"socks5h://me:hunter2@127.0.0.1:{proxy.server_address[1]}")
            with closing(dial_with_key(address, keys[1])) as client:
                poll_until(client, lambda: log.records)
            assert log.records[0][2]["hop"] == "proxy"
            assert "hunter2" not in str(log.records)
            monkeypatch.setenv("all_proxy", f"socks5h://me:p%40ss@127.0.0.1:{proxy.server_address[1]}")
            with closing(dial_with_key(address, keys[1])) as client:
                echo(client)
            assert set(proxy.names) == {b"localhost"}
        finally:
            proxy.shutdown()


class DyingProxy(socketserver.StreamRequestHandler):
    """Accepts CONNECT, and ends the connection when TLS begins."""

    def handle(self):
        while self.rfile.readline().strip():
            pass
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
        self.rfile.read(1)
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", self.server.resets, 0))
        self.rfile.close()
        self.connection.close()


@pytest.mark.parametrize("resets", [False, True])
def test_a_proxy_that_dies_during_tls_gives_an_error_and_no_traceback(monkeypatch, resets):
    async def dial():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
        with pytest.raises(DialError, match="TLS with localhost"):
            await websocket_bridge.open_websocket(options, Channel.CONTROL, WAIT_SECONDS)

    unhandled = []
    with socketserver.TCPServer(("127.0.0.1", 0), DyingProxy) as proxy:
        proxy.resets, port = resets, proxy.server_address[1]
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{port}")
        options = WebSocketOptions.of(WebSocketAddress.parse(f"wss://localhost:{port}"))
        (thread := threading.Thread(target=proxy.handle_request)).start()
        asyncio.run(dial())
        thread.join()
    assert unhandled == []


# --------------------------------------------------------------------------------------------------------------- limits


@pytest.mark.parametrize("path", ["", "healthz", "control/x", "7700"])
def test_the_port_serves_nothing_else(served, path):
    with pytest.raises(InvalidStatus, match="404"), open_raw(served.address, path):
        pass


def test_a_silent_request_times_out(keys, monkeypatch):
    monkeypatch.setattr(websocket_port, "OPEN_SECONDS", 0.5)
    with serve(keys) as served, open_tcp(served.address) as connection:
        connection.sendall(b"GET /control HT")
        assert connection.recv(1) == b""


def test_a_silent_tunnel_is_closed(served, monkeypatch):
    monkeypatch.setattr(websocket_tunnel, "SILENT_SECONDS", 0.05)
    with open_raw(served.address) as raw:
        assert receive_to_end(raw).rcvd.code == 1000


def test_a_peer_without_a_key_may_send_little(served):
    with open_tcp(served.address) as connection:
        with suppress(ConnectionError):
            connection.sendall(b"GET /control HTTP/1.1\r\n" + (b"Padding: " + b"x" * 4000 + b"\r\n") * 10)
        read_to_end(connection)
    assert served.port.take_cuts() == {"stranger": 1}


def test_an_oversized_message_closes_its_connection(served, monkeypatch):
    monkeypatch.setattr(websocket_port, "UNAUTHENTICATED_BYTES_MAX", 1 << 30)
    with open_raw(served.address, "bulk") as raw:
        raw.socket.sendall(b"\x82\xff" + (MESSAGE_BYTES_MAX + 1).to_bytes(8) + bytes(4))
        assert receive_to_end(raw).rcvd.code == 1009


def test_a_flood_of_pings_closes_its_connection(served, monkeypatch):
    monkeypatch.setattr(websocket_port._Connection, "is_authenticated", True)
    monkeypatch.setattr(websocket_port, "HELD_BYTES_MAX", 6000)
    with open_raw(served.address) as raw:
        raw.socket.sendall((b"\x89\x80" + bytes(4)) * 1001)
        receive_to_end(raw)
    assert served.port.take_cuts() == {"overfull": 1}


def test_the_largest_connection_is_closed_above_the_total(served):
    served.port._bytes_max = 5000
    with open_tcp(served.address) as small, open_tcp(served.address) as large:
        small.sendall(b"GET /" + b"x" * 2000)
        large.sendall(b"GET /" + b"x" * 4000)
        read_to_end(large)
        assert served.port.take_cuts() == {"overfull": 1}
        small.sendall(b" HTTP/1.1\r\n\r\n")
        assert small.recv(12) == b"HTTP/1.1 404"


def test_a_full_port_closes_the_oldest_connection_without_a_key(served, dial):
    client, cuts = dial(served.address), Counter()
    echo(client), echo(client, Channel.BULK), receive(client, Channel.EVENTS, b"notice")
    established = set(served.port._connections)
    served.port._connections_max = 4
    with open_raw(served.address) as oldest, open_raw(served.address):
        receive_to_end(oldest)
        until(lambda: cuts.update(served.broker.take_cuts()) or cuts, "a cut")
    assert cuts == {"surplus": 1}
    assert established <= served.port._connections


def test_a_tunnel_stops_reading_while_its_peer_does_not_read(keys):
    """A sender blocks after some megabytes of kernel buffers, and every byte arrives once the peer reads."""
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        port = listener.getsockname()[1]
        target = zmq_transport.Address("127.0.0.1", port, port, port)
        server = stack.enter_context(closing(websocket_port.WebSocketPort("127.0.0.1", 0, target, 1 << 30)))
        listener.accept()[0].close()  # the port's trial connection
        address = WebSocketAddress.parse(f"ws://127.0.0.1:{server.port}")
        options = zmq_transport.websocket_options(address, keys[1])
        bridge = stack.enter_context(closing(websocket_bridge.WebSocketBridge(options, 1)))
        near = stack.enter_context(socket.socket(socket.AF_UNIX))
        near.connect(bridge.endpoint(Channel.BULK).replace("ipc://@", "\0"))
        far = stack.enter_context(listener.accept()[0])
        far.sendall(bytes(300))  # as long as a completed handshake
        near.recv(300, socket.MSG_WAITALL)
        for sender, receiver in ((near, far), (far, near)):
            sender.settimeout(0.3)
            receiver.settimeout(WAIT_SECONDS)
            num_bytes = 0
            with suppress(TimeoutError):
                while True:
                    num_bytes += sender.send(bytes(1 << 20))
                    assert num_bytes < 256 << 20
            while num_bytes:
                num_bytes -= len(piece := receiver.recv(1 << 20))
                assert piece
        assert not server.take_cuts()


def test_a_hanging_name_lookup_does_not_delay_closing(monkeypatch):
    has_begun, may_end = threading.Event(), threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: (has_begun.set(), may_end.wait(WAIT_SECONDS)))
    monkeypatch.setattr(websocket_tunnel, "STOP_SECONDS", WAIT_SECONDS / 2)

    async def resolve():
        await asyncio.get_running_loop().getaddrinfo("localhost", 1)

    thread = LoopThread("test", resolve)
    has_begun.wait(WAIT_SECONDS)
    thread.close()
    assert not thread._thread.is_alive()
    may_end.set()
