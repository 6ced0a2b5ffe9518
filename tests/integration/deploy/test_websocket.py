"""Clients reach a broker through a real HTTP proxy (tinyproxy) and a real TLS reverse proxy (nginx)."""

import json
import os
import select
import socket
import socketserver
import ssl
import threading
from contextlib import ExitStack, closing, suppress

import pytest

from isles.ops.cli import main
from isles.proto.auth.key_files import read_client_key, write_client_key
from isles.proto.auth.keys import Invite
from isles.proto.messages import Channel
from isles.proto.transport.dial import dial
from support.keyed_broker import echo, echo_broker, make_keys
from support.ports import free_ports
from support.servers import find_program
from support.wait import time_limit, until

pytestmark = pytest.mark.long

SETTINGS = "--task.layers=1 --task.width=32 --task.heads=1 --seed=7 --sync.interval-steps=6"
PASSWORD = "hunter2"
MISTAKES = """
    location /plain/ { proxy_pass http://127.0.0.1:7703; proxy_http_version 1.1; }
    location /old/ { proxy_pass http://127.0.0.1:7703; }
    location /down/ { proxy_pass http://unix:FOLDER/nothing.sock; }
    location /moved/ { return 301 /isles/control; }
    location /login/ { return 401; }
    location / { return 404; }
"""


@pytest.fixture
def certificates(start, tmp_path):
    """Create a private CA and a certificate for localhost. Return the CA's file."""
    common = "req -x509 -nodes -days 2 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1"
    server = "-addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE"
    for words in (
        "-keyout ca.key -out ca.pem -subj /CN=authority -addext keyUsage=keyCertSign",
        f"-keyout server.key -out server.pem -subj /CN=localhost -CA ca.pem -CAkey ca.key {server}",
    ):
        start(find_program("openssl"), *common.split(), *words.split()).finish()
    return tmp_path / "ca.pem"


@pytest.fixture
def nginx(start, deploy, tmp_path, certificates):
    """Start nginx on loopback with the documented configuration."""

    def start_nginx(*prefix, port=443, upstream=7703, more=""):
        site = (deploy / "nginx.conf").read_text().replace("    location", f"{more}    location")
        for old, new in {
            "listen 443": f"listen 127.0.0.1:{port}",
            ":7703": f":{upstream}",
            "/etc/ssl/isles": str(tmp_path),
            "FOLDER": str(tmp_path),
        }.items():
            site = site.replace(old, new)
        paths = "".join(f"{kind}_temp_path .;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        (tmp_path / "nginx.conf").write_text(
            f"daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; {paths}\n{site} }}"
        )
        (pid := tmp_path / "nginx.pid").unlink(missing_ok=True)
        process = start(*prefix, find_program("nginx"), "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr")
        process.until(pid.exists)  # written once it listens
        return process

    return start_nginx


@pytest.fixture
def tinyproxy(start, tmp_path):
    """Start a proxy that requires a password and allows CONNECT to one port."""

    def start_proxy(*prefix, host, port, allowed):
        lines = f"Listen {host}", f"Port {port}", f"ConnectPort {allowed}", f"BasicAuth me {PASSWORD}", "Timeout 15"
        (tmp_path / "proxy.conf").write_text("\n".join((*lines, f'LogFile "{tmp_path}/proxy.log"', "")))
        (log := tmp_path / "proxy.log").write_text("")
        process = start(*prefix, find_program("tinyproxy"), "-d", "-c", "proxy.conf")
        process.until(lambda: "Accepting connections" in log.read_text())
        return process

    return start_proxy


@pytest.mark.timeout(600)
def test_a_worker_behind_a_proxy_trains_through_restarts_and_follows_a_move(
    machines, start, nginx, tinyproxy, certificates, tmp_path
):
    home, away = machines  # only the proxy listens on the link between them
    servers = [lambda: nginx(*home), lambda: tinyproxy(*home, host="10.0.0.1", port=3128, allowed=443)]
    running = [start_server() for start_server in servers]
    flags = "--workers=1 --no-evaluator --tokens=1B --step-seconds=0.2 --set broker.websocket_port=7703"
    up = start(*home, "isles", "up", *f"{flags} --set broker.websocket_url=wss://localhost/isles {SETTINGS}".split())
    up.expect("joined")
    (folder := tmp_path / "away").mkdir()
    invite = folder / "eu.invite"
    start(*home, "isles", "invite", "--region=eu", "--name=guest", "--ca-file", certificates, "-o", invite).finish()

    behind = {"folder": folder, "HTTPS_PROXY": f"http://me:{PASSWORD}@10.0.0.1:3128"}
    doctor = (*away, "isles", "doctor", "--invite=eu.invite", "--timeout=60")
    assert "set HTTPS_PROXY" in start(*doctor, folder=folder, COLUMNS="300").finish(1)
    assert "nothing is wrong" in start(*doctor, **behind).finish()
    worker = start(*away, "isles", "worker", "--invite=eu.invite", "--log-level=debug", **behind)
    worker.expect("contribution.merged")

    for index, start_server in enumerate(servers):
        num_failures = worker.output.count("websocket.failed")
        running[index].kill()
        worker.until(lambda: worker.output.count("websocket.failed") > num_failures)  # noqa: B023
        running[index] = start_server()
        worker.expect_more("contribution.merged", 9)  # more than can have been in flight

    up.terminate()
    up.finish(130)
    running[1].kill()
    up = start(*home, "isles", "up", "--bind=10.0.0.1", "--port=7700")
    invite.write_text(invite.read_text().replace("wss://localhost/isles", "10.0.0.1:7700"))
    worker.expect_more("contribution.merged", 9)

    worker.terminate()
    assert PASSWORD not in worker.finish()
    assert "Traceback" not in worker.output
    up.terminate()
    up.finish(130)
    start("isles", "check", "runs/demo").finish()


@pytest.fixture
def chain(nginx, tinyproxy, certificates, tmp_path, monkeypatch):
    """Run an echoing broker behind nginx and tinyproxy. Yield the three ports and an invite that trusts the CA."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    plain, secure, proxy = free_ports(3)
    keys, invite = make_keys(), tmp_path / "eu.invite"
    addresses = Invite(region="eu", broker=f"wss://localhost:{secure}/isles", ca=certificates.read_text())
    write_client_key(invite, keys[1].model_copy(update={"invite": addresses}))
    write_client_key(tmp_path / "eu.key", keys[1])
    nginx(port=secure, upstream=plain, more=MISTAKES)
    tinyproxy(host="127.0.0.1", port=proxy, allowed=secure)
    with echo_broker(*keys, prepare=lambda broker: broker.open_websocket_port("127.0.0.1", plain), notice=None):
        yield plain, secure, proxy, invite


def test_doctor_names_the_hop_that_fails(chain, monkeypatch, capsys):
    plain, secure, proxy, invite = chain
    site, login = f"wss://localhost:{secure}", f"me:{PASSWORD}@127.0.0.1"
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        nothing = closed.getsockname()[1]
        for address, through, key, hop, text in (
            (f"{site}/isles", f"{login}:{nothing}", invite, "proxy", "Connection refused"),
            (f"{site}/isles", f"127.0.0.1:{proxy}", invite, "proxy", "HTTP 407"),
            (f"{site}/isles", f"you:{PASSWORD}@127.0.0.1:{proxy}", invite, "proxy", "USER:PASSWORD"),
            (f"{site}/isles", f"ftp://{login}", invite, "setup", "not a valid proxy"),
            (f"wss://localhost:{plain}", f"{login}:{proxy}", invite, "connect", "HTTP 403"),
            (f"wss://localhost:{nothing}", "", invite, "connect", "Connection refused"),
            (f"{site}/isles", f"{login}:{proxy}", invite.with_suffix(".key"), "tls", "--ca-file"),
            (f"wss://127.0.0.1:{secure}/isles", "", invite, "tls", "mismatch"),
            (f"wss://localhost:{plain}", "", invite, "tls", "needs ws://"),
            (f"ws://localhost:{secure}/isles", "", invite, "websocket", "use wss://"),
            (f"{site}/other", f"{login}:{proxy}", invite, "websocket", "HTTP 404"),
            (f"{site}/down", "", invite, "websocket", "HTTP 502"),
            (f"{site}/plain", "", invite, "websocket", "headers Upgrade and Connection"),
            (f"{site}/old", "", invite, "websocket", "HTTP/1.1"),
            (f"{site}/moved", "", invite, "websocket", "redirects are not followed"),
            (f"{site}/login", "", invite, "websocket", "exempt this path"),
            (f"ws://127.0.0.1:{plain}", "", None, "key", "--key"),
        ):
            monkeypatch.setenv("https_proxy", through)
            flags = ["--timeout=60", f"--broker={address}", *([f"--key={key}"] if key else [])]
            assert main.run(["doctor", "--json", *flags]) == 1
            output = capsys.readouterr()
            [wrong] = [one for one in json.loads(output.out)["findings"] if one["verdict"] == "wrong"]
            assert (wrong["check"], text in f"{wrong['text']} {wrong['advice']}") == (hop, True), (address, wrong)
            assert PASSWORD not in output.out
            assert not output.err


def test_idle_connections_outlast_the_timeouts_of_both_proxies(chain, certificates, monkeypatch):
    _, secure, proxy, invite = chain
    monkeypatch.setenv("HTTPS_PROXY", f"me:{PASSWORD}@127.0.0.1:{proxy}")
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates))
    with closing(dial(f"wss://localhost:{secure}/isles", invite.with_suffix(".key"))) as client:
        payload = os.urandom(2 << 20)
        echo(client)
        assert echo(client, Channel.BULK, payload).payload == payload
        is_over = time_limit(20)  # both time out after 15 s
        until(lambda: not client.poll(0.5) and is_over(), "the idle time to pass", pause_seconds=0)
        echo(client, Channel.BULK)
    assert (invite.parent / "proxy.log").read_text().count("CONNECT localhost") == len(Channel)


def test_a_proxy_can_itself_have_tls(chain, certificates, monkeypatch):
    _, secure, proxy, invite = chain
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates.with_name("server.pem"), certificates.with_name("server.key"))

    class Terminator(socketserver.BaseRequestHandler):
        def handle(self):
            with (
                suppress(OSError),
                context.wrap_socket(self.request, server_side=True) as outer,
                socket.create_connection(("127.0.0.1", proxy)) as inner,
            ):
                outer.settimeout(0.2)  # a record may carry no data
                other = {outer: inner, inner: outer}
                while True:
                    for source in select.select(other, [], [])[0]:
                        with suppress(TimeoutError):
                            if not (data := source.recv(1 << 16)):
                                return
                            other[source].sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Terminator) as server, ExitStack() as stack:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        stack.callback(server.shutdown)
        monkeypatch.setenv("HTTPS_PROXY", f"https://me:{PASSWORD}@localhost:{server.server_address[1]}")
        echo(stack.enter_context(closing(dial(f"wss://localhost:{secure}/isles", invite))))


def test_an_invite_takes_only_the_certificates_of_a_file(certificates, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main.run(["keys", "new", "outer", "--role=outer"]) == 0
    both = (tmp_path / "ca.key").read_text() + certificates.read_text()
    (tmp_path / "both.pem").write_text(both, encoding="utf-8-sig", newline="\r\n")
    invite = ["invite", "--region=eu", "--broker=wss://0.0.0.0:8443/isles/", "--host=example.com", "--ca-file"]
    assert main.run([*invite, "ca.key"]) == 2
    assert "gives no certificate" in capsys.readouterr().err
    assert main.run([*invite, "both.pem"]) == 0
    found = read_client_key(tmp_path / "eu.invite").invite
    assert (found.broker, found.ca) == ("wss://example.com:8443/isles", certificates.read_text())


def test_a_relay_serves_and_uses_websocket_ports(start, tmp_path):
    home, near = free_ports(2)
    start("isles", "keys", "new", "relay-eu", "--role=relay").finish()
    start("isles", "keys", "new", "me", "--role=operator", "--relay=relay-eu").finish()
    broker = start("isles", "broker", "--keys=keys", "--port=0", f"--websocket-port={home}")
    flags = f"--store=relay --port=0 --key=keys/relay-eu.key --upstream=ws://127.0.0.1:{home} --websocket-port={near}"
    relay = start("isles", "broker", *flags.split())
    relay.expect("link.joined")
    start("isles", "doctor", f"--relay=ws://127.0.0.1:{near}", "--key=keys/me.key", "--timeout=60").finish()
    for process in (relay, broker):
        process.terminate()
        events = [json.loads(line)["event"] for line in process.finish().splitlines()]
        assert "websocket.started" in events
