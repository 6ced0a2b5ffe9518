"""Processes of the control latency experiment.

creator     a worker at the home site that writes version 0 of many fragments
reporter    an evaluator at the home site that reports metrics periodically and timestamps the resulting notifications
load        a regional worker that saturates the link with uploads and downloads
prober      a regional worker and outer that time heartbeats, leases and notifications

Commands arrive as lines on standard input. All times use the machine's monotonic clock.
"""

import argparse
import json
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import numpy as np

from benchmarks.scale.synthetic import make_manifest
from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Answered, Fetched, FetchFailed, Notified
from isles.proto.client.route import Route
from isles.proto.messages import (
    AskHistory,
    BlobRef,
    Contribution,
    Hello,
    History,
    Init,
    Initialised,
    Lease,
    Leased,
    Message,
    Offer,
    Progress,
    Report,
    Role,
    Stored,
    Upload,
    VersionInfo,
)
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.digests import digest_of

WAIT_SECONDS: Final = 300.0
POLL_SECONDS: Final = 0.05
PROBE_SECONDS: Final = 0.2
"""Minimum interval between two probes of one kind."""
OPEN_MAX: Final = 2
"""Payloads in each direction that a load generator has open at once."""
BLOB_BYTES_MAX: Final = 1 << 30


def connect(arguments: argparse.Namespace, role: Role, name: str, relay: str) -> Connection:
    """Join the run, through a relay if one is given, and return the connection."""
    key = Path(arguments.keys) / f"{name}.key"
    route = Route(None if relay else arguments.home, key, relay or None)
    connection = route.connect(Hello(role=role, id=name, incarnation=secrets.token_hex(8), region=arguments.region))
    connection.wait_for_welcome(WAIT_SECONDS, address=route.address)
    return connection


def ask(connection: Connection, message: Message, kind: type[Message], payload: bytes | None = None) -> Any:
    """Send a request and return its reply. Exits with an error on timeout or an unexpected reply type."""
    connection.ask(message, payload)
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        for event in connection.poll(1.0):
            if isinstance(event, Answered) and event.ask is message:
                if isinstance(event.reply, kind):
                    return event.reply
                raise SystemExit(f"{type(message).__name__} was answered by {event.reply!r:.300}")
    raise SystemExit(f"{type(message).__name__} was not answered within {WAIT_SECONDS:g} s")


def blob_of(payload: bytes) -> BlobRef:
    return BlobRef(digest=digest_of(payload), size_bytes=len(payload))


def create_run(arguments: argparse.Namespace) -> None:
    """Initialise the run with random bytes as parameters, which are never used in computation."""
    connection = connect(arguments, "worker", "creator", "")
    manifest = make_manifest(arguments.values, arguments.fragments)
    generator = np.random.default_rng(arguments.seed)
    versions = []
    for fragment in manifest.fragments:
        payload = generator.bytes(4 * fragment.num_values)
        ask(connection, Upload(blob=blob_of(payload)), Stored, payload)
        digest = blob_of(payload).digest
        versions.append(
            VersionInfo(fragment=fragment.fragment_id, version=0, parameters_digest=digest, parameters=blob_of(payload))
        )
    record = RunRecord(
        run="regions",
        seed=arguments.seed,
        sync=SyncSettings(num_fragments=len(versions)),
        budget=Budget(rounds=1),
        manifest_digest=manifest.digest,
        manifest=manifest.to_text(),
    )
    ask(connection, Init(run_record=record, versions=tuple(versions)), Initialised)
    connection.close()
    print(json.dumps({"is_ready": True}), flush=True)


# ------------------------------------------------------------------------------------------------------ load generation


class LoadGenerator:
    """A worker that uploads and downloads continuously."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._connection = connect(arguments, "worker", arguments.name, arguments.relay)
        self._generator = np.random.default_rng(arguments.seed + 1 + arguments.number)
        self._fragments = arguments.fragments
        self._blob_bytes = 4 * arguments.values // arguments.fragments
        self._number = arguments.number
        self._next = 0
        self._open_offers = 0
        self._wanted: list[BlobRef] = []
        self._fetching: set[str] = set()
        self.num_bytes = {"up": 0, "down": 0}

    def prepare(self) -> None:
        """List the payloads to fetch. Each generator starts at a different one."""
        for fragment in range(self._fragments):
            history = ask(self._connection, AskHistory(fragment=fragment, num_max=1), History)
            assert history.versions[0].parameters is not None
            self._wanted.append(history.versions[0].parameters)
        self._wanted = self._wanted[self._number :: 4] + [
            blob for n, blob in enumerate(self._wanted) if n % 4 != self._number % 4
        ]

    def run(self, stop: threading.Event) -> None:
        """Transfer payloads until `stop` is set."""
        while not stop.is_set():
            while self._open_offers < OPEN_MAX and self._next < self._fragments:
                self._offer()
            while len(self._fetching) < OPEN_MAX and self._wanted:
                blob = self._wanted.pop(0)
                self._wanted.append(blob)
                self._fetching.add(blob.digest)
                self._connection.fetch(blob, bytes_max=BLOB_BYTES_MAX)
            for event in self._connection.poll(POLL_SECONDS):
                if isinstance(event, Answered) and isinstance(event.ask, Offer):
                    self._open_offers -= 1
                    self.num_bytes["up"] += event.ask.contribution.blob.size_bytes
                elif isinstance(event, Fetched | FetchFailed):
                    self._fetching.discard(event.blob.digest)
                    self.num_bytes["down"] += event.blob.size_bytes if isinstance(event, Fetched) else 0
        self._connection.close()

    def _offer(self) -> None:
        payload = self._generator.bytes(self._blob_bytes)
        hello = self._connection.client.hello
        contribution = Contribution(
            id=ContributionId(hello.id, self._next, hello.incarnation, self._next),
            base_version=0,
            blob=blob_of(payload),
            codec="int4",
            tokens=1,
            steps=1,
            seconds=1.0,
        )
        self._next += 1
        self._open_offers += 1
        self._connection.ask(Offer(contribution=contribution), payload)


def generate_load(arguments: argparse.Namespace) -> None:
    """Join, wait for the start command, and transfer payloads until standard input closes."""
    generator = LoadGenerator(arguments)
    generator.prepare()
    print(json.dumps({"is_ready": True}), flush=True)
    stop = threading.Event()
    worker: threading.Thread | None = None
    for command in sys.stdin:
        if command.strip() == "start" and worker is None:
            worker = threading.Thread(target=generator.run, args=(stop,))
            worker.start()
        print(json.dumps(generator.num_bytes), flush=True)
    stop.set()


# --------------------------------------------------------------------------------------------------------------- probes


class Series:
    """Samples that a background thread has collected since they were last read."""

    def __init__(self, measure: Callable[[], Iterator[Any]]) -> None:
        self._lock = threading.Lock()
        self._found: list[Any] = []
        self._measure = measure
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        for one in self._measure():
            with self._lock:
                self._found.append(one)

    def take(self) -> list[Any]:
        with self._lock:
            found, self._found = self._found, []
        return found


def round_trips(connection: Connection, make: Callable[[], Message], kind: type[Message]) -> Iterator[float]:
    """Yield the round-trip time of each request."""
    while True:
        begun = time.monotonic()
        ask(connection, make(), kind)
        yield time.monotonic() - begun
        until = begun + PROBE_SECONDS
        while (left := until - time.monotonic()) > 0:
            connection.poll(left)


def heartbeats(connection: Connection) -> Iterator[tuple[str, float]]:
    """Yield ("beat", seconds) for PROGRESS round trips and (seq, arrival time) for notifications."""
    while True:
        begun, message = time.monotonic(), Progress(steps=1, tokens=1)
        connection.ask(message)
        is_answered = False
        while not is_answered or time.monotonic() < begun + PROBE_SECONDS:
            for event in connection.poll(POLL_SECONDS):
                if isinstance(event, Notified):
                    yield str(event.hint.seq), time.monotonic()
                elif isinstance(event, Answered) and event.ask is message:
                    is_answered = True
                    yield "beat", time.monotonic() - begun


def probe(arguments: argparse.Namespace) -> None:
    """Measure until standard input closes, answering each line with the new samples."""
    beats = connect(arguments, "worker", arguments.name, arguments.relay)
    leases = connect(arguments, "outer", "prober", "")
    received = Series(lambda: heartbeats(beats))
    leased = Series(lambda: round_trips(leases, lambda: Lease(fragments=(0,)), Leased))
    print(json.dumps({"is_ready": True}), flush=True)
    for _ in sys.stdin:
        found = received.take()
        answer = {
            "heartbeats": [seconds for name, seconds in found if name == "beat"],
            "notifications": {name: moment for name, moment in found if name != "beat"},
            "leases": leased.take(),
        }
        print(json.dumps(answer), flush=True)


def reports(connection: Connection) -> Iterator[tuple[str, float]]:
    """Trigger notifications and yield their arrival times at the broker's site."""
    number = 0
    while True:
        number += 1
        connection.ask(Report(name="probe", value=float(number)))
        until = time.monotonic() + PROBE_SECONDS
        while (left := until - time.monotonic()) > 0:
            for event in connection.poll(left):
                if isinstance(event, Notified):
                    yield str(event.hint.seq), time.monotonic()


def report(arguments: argparse.Namespace) -> None:
    """Run the reporter, answering each input line with its new samples."""
    series = Series(lambda: reports(connect(arguments, "evaluator", "reporter", "")))
    print(json.dumps({"is_ready": True}), flush=True)
    for _ in sys.stdin:
        print(json.dumps({"notifications": dict(series.take())}), flush=True)
