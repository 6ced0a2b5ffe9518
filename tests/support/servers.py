"""Real PostgreSQL and S3 (SeaweedFS) servers on loopback, each with its own folder, ports and credentials."""

import http.client
import json
import os
import pwd
import secrets
import shutil
import signal
import subprocess
import tempfile
import threading
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from support.ports import HOST, free_ports
from support.wait import WAIT_SECONDS, until


def find_program(name):
    debian = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))
    found = shutil.which(name) or (debian and str(debian[-1]))
    assert found, f"{name} is not on PATH; .ci/run shows how to install it"
    return found


class Server:
    """A context manager for one server process and its temporary folder."""

    process = None
    stop_signal = signal.SIGKILL

    def __enter__(self):
        self.folder = Path(tempfile.mkdtemp(prefix="isles-server-"))
        self.options = {"cwd": self.folder, "env": {"PATH": os.environ["PATH"], "HOME": str(self.folder)}}
        try:
            self.create()
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self.stop()
        shutil.rmtree(self.folder, ignore_errors=True)

    def start(self):
        """Start the server unless it is running, and wait until it answers."""
        if self.process is not None and self.process.poll() is None:
            return
        log = self.folder / "server.log"
        with log.open("ab") as file:
            self.process = subprocess.Popen(self.command(), stdout=file, stderr=file, **self.options)
        until(self.is_ready, type(self).__name__, [self.process], details=lambda: log.read_text()[-3000:])

    def stop(self):
        """Stop the server at once, like a crash."""
        if self.process is not None:
            self.process.send_signal(self.stop_signal)
            self.process.wait(WAIT_SECONDS)

    def restart(self):
        self.stop()
        self.start()


class Postgres(Server):
    """PostgreSQL with one database, whose owner is not a superuser."""

    stop_signal = signal.SIGQUIT

    def create(self):
        [self.port], self.password = free_ports(1), secrets.token_hex(12)
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root
            user = pwd.getpwnam("nobody")
            os.chown(self.folder, user.pw_uid, user.pw_gid)
            self.options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
        setup = f"CREATE USER isles PASSWORD '{self.password}'\nCREATE DATABASE runs OWNER isles\n"
        for name, flags, text in (
            ("initdb", "-D data -U admin -A reject -E UTF8 --no-locale --no-sync", ""),
            ("postgres", "--single -F -D data postgres", setup),
        ):
            command = [find_program(name), *flags.split()]
            done = subprocess.run(command, input=text, text=True, capture_output=True, check=False, **self.options)
            assert done.returncode == 0, done.stderr
        (self.folder / "data" / "pg_hba.conf").write_text(f"host all isles {HOST}/32 scram-sha-256\n")

    def command(self):
        return [find_program("postgres"), "-D", "data", "-h", HOST, "-p", str(self.port), "-k", ""]

    def is_ready(self):
        import psycopg

        with suppress(psycopg.OperationalError), self.connect():
            return True
        return False

    def connect(self):
        import psycopg

        return psycopg.connect(self.url().partition("?")[0], autocommit=True, connect_timeout=10)

    def url(self, schema=None, port=None):
        schema = schema or f"run-{secrets.token_hex(6)}"
        return f"postgresql://isles:{self.password}@{HOST}:{port or self.port}/runs?schema={schema}"


class S3(Server):
    """SeaweedFS with one bucket."""

    bucket = "runs"
    parts = ("s3", "master", "volume", "filer")

    def create(self):
        self.ports = free_ports(8)
        self.port, self.key, self.secret = self.ports[0], secrets.token_hex(10), secrets.token_hex(20)
        self.endpoint = f"http://{HOST}:{self.port}"
        self.environment = {
            "AWS_ACCESS_KEY_ID": self.key,
            "AWS_SECRET_ACCESS_KEY": self.secret,
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_REGION": "us-east-1",
        }
        credentials = [{"accessKey": self.key, "secretKey": self.secret}]
        identity = {"name": "isles", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
        (self.folder / "s3.json").write_text(json.dumps({"identities": [identity]}))

    def stop(self):
        super().stop()
        for part, port in zip(self.parts, self.ports[1::2], strict=True):
            Path(f"/tmp/seaweedfs-{part}-grpc-{port}.sock").unlink(missing_ok=True)  # no flag moves these

    def command(self):
        names = [f"{part}.port{kind}" for part in self.parts for kind in ("", ".grpc")]
        flags = (
            f"server -dir=. -ip={HOST} -ip.bind={HOST} -master.telemetry=false -master.peers=none -s3 "
            f"-s3.ip.bind={HOST} -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock "
            "-filer.localSocket=filer.sock -master.volumeSizeLimitMB=1024 -volume.max=64 -volume.minFreeSpace=64MiB"
        )
        ports = [f"-{name}={port}" for name, port in zip(names, self.ports, strict=True)]
        return [find_program("weed"), *flags.split(), *ports]

    def is_ready(self):
        from obstore.exceptions import BaseError

        with suppress(BaseError, OSError):
            self.client().put("ready", b"ready")  # an administrator's first upload creates the bucket
            return True
        return False

    def client(self, url=""):
        """Return an obstore client for the prefix of a URL."""
        from obstore.store import S3Store

        return S3Store(
            self.bucket,
            prefix=urlsplit(str(url)).path.strip("/") or None,
            endpoint=self.endpoint,
            aws_endpoint_url_s3=self.endpoint,
            region="us-east-1",
            access_key_id=self.key,
            secret_access_key=self.secret,
            client_options={"allow_http": True},
            retry_config={"max_retries": 0},
        )

    def url(self, prefix=None, endpoint=None):
        return f"s3://{self.bucket}/{prefix or secrets.token_hex(6)}?endpoint={endpoint or self.endpoint}"

    def keys(self, url):
        """List the objects below the prefix of a URL."""
        return sorted(found["path"] for page in self.client(url).list() for found in page)


class FaultyS3(ThreadingHTTPServer):
    """A proxy to an S3 server. It delays requests by `delay_seconds`, and answers `failure` while `is_failing`.

    `sizes` has the size of each reply's body.
    """

    request_queue_size = 128

    def __init__(self, s3):
        super().__init__((HOST, 0), _Forwarder)
        self.s3, self.endpoint = s3, f"http://{HOST}:{self.server_port}"
        self.delay_seconds, self.is_failing, self.num_failed = 0.0, False, 0
        self.sizes = []
        self.failure = 503, b"<Error><Code>SlowDown</Code></Error>"
        self.is_closed = threading.Event()

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.is_closed.set()
        self.shutdown()
        self.server_close()


class _Forwarder(BaseHTTPRequestHandler):
    def forward(self):
        proxy = self.server
        with suppress(OSError), closing(http.client.HTTPConnection(HOST, proxy.s3.port, timeout=60)) as upstream:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            proxy.is_closed.wait(proxy.delay_seconds)
            if proxy.is_failing:
                proxy.num_failed += 1
                (status, body), headers = proxy.failure, []
            else:
                upstream.request(self.command, self.path, body, dict(self.headers))
                reply = upstream.getresponse()
                status, body, headers = reply.status, reply.read(), reply.getheaders()
                proxy.sizes.append(len(body))
            self.send_response_only(status)
            for name, value in headers:
                if name.lower() not in ("connection", "transfer-encoding"):
                    self.send_header(name, value)
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward  # noqa: N815


@pytest.fixture(scope="session")
def postgres_server():
    with Postgres() as server:
        yield server


@pytest.fixture(scope="module")  # a start costs less CPU time than an idle minute
def s3_server():
    with S3() as server:
        yield server


@pytest.fixture
def postgres(postgres_server, monkeypatch):
    """This process's PostgreSQL server, started again if an earlier test stopped it."""
    for name in [name for name in os.environ if name.startswith("PG")]:
        monkeypatch.delenv(name)
    postgres_server.start()
    return postgres_server


@pytest.fixture
def s3(s3_server, monkeypatch):
    """This file's S3 server. Its endpoint and credentials replace all AWS variables."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in s3_server.environment.items():
        monkeypatch.setenv(name, value)
    s3_server.start()
    return s3_server
