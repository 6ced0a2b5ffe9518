"""Processes of the control latency experiment.

founder     a worker at the home site that writes version 0 of many fragments
reporter    an evaluator at the home site that reports metrics periodically and timestamps the resulting notifications
mover       a regional worker that saturates the link with uploads and downloads
prober      a regional worker and outer that time heartbeats, leases and notifications

Commands arrive as lines on standard input. All times use the machine's monotonic clock.
"""

from __future__ import annotations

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
from isles.proto.digests import digest_of
from isles.proto.ids import ContributionId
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
from isles.proto.run_record import Budget, RunRecord, SyncSettings

WAIT_SECONDS: Final = 300.0
POLL_SECONDS: Final = 0.05
PROBE_SECONDS: Final = 0.2
"""Between two probes of one kind, if the first is answered by then."""
OPEN_MAX: Final = 2
"""Payloads in each direction that a mover has open at once."""
BLOB_BYTES_MAX: Final = 1 << 30


def connect(arguments: argparse.Namespace, role: Role, name: str, relay: str) -> Connection:
    """A connection that has joined: through a relay if there is one, else to the home broker."""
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
        for news in connection.poll(1.0):
            if isinstance(news, Answered) and news.ask is message:
                if isinstance(news.reply, kind):
                    return news.reply
                raise SystemExit(f"{type(message).__name__} was answered by {news.reply!r:.300}")
    raise SystemExit(f"{type(message).__name__} was not answered within {WAIT_SECONDS:g} s")


def blob_of(payload: bytes) -> BlobRef:
    return BlobRef(digest=digest_of(payload), size_bytes=len(payload))


def found(arguments: argparse.Namespace) -> None:
    """Initialise the run with random bytes as parameters, which are never used in computation."""
    connection = connect(arguments, "worker", "founder", "")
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


class Mover:
    """A worker that always has some payloads to send, and some to fetch."""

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
        """List the payloads to fetch. Each mover starts at a different one."""
        for fragment in range(self._fragments):
            history = ask(self._connection, AskHistory(fragment=fragment, num_max=1), History)
            assert history.versions[0].parameters is not None
            self._wanted.append(history.versions[0].parameters)
        self._wanted = self._wanted[self._number :: 4] + [
            blob for n, blob in enumerate(self._wanted) if n % 4 != self._number % 4
        ]

    def move(self, stop: threading.Event) -> None:
        """Transfer payloads until `stop` is set."""
        while not stop.is_set():
            while self._open_offers < OPEN_MAX and self._next < self._fragments:
                self._offer()
            while len(self._fetching) < OPEN_MAX and self._wanted:
                blob = self._wanted.pop(0)
                self._wanted.append(blob)
                self._fetching.add(blob.digest)
                self._connection.fetch(blob, bytes_max=BLOB_BYTES_MAX)
            for news in self._connection.poll(POLL_SECONDS):
                if isinstance(news, Answered) and isinstance(news.ask, Offer):
                    self._open_offers -= 1
                    self.num_bytes["up"] += news.ask.contribution.blob.size_bytes
                elif isinstance(news, Fetched | FetchFailed):
                    self._fetching.discard(news.blob.digest)
                    self.num_bytes["down"] += news.blob.size_bytes if isinstance(news, Fetched) else 0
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


def move(arguments: argparse.Namespace) -> None:
    """Joins, waits for the order to begin, and moves until standard input ends."""
    mover = Mover(arguments)
    mover.prepare()
    print(json.dumps({"is_ready": True}), flush=True)
    stop = threading.Event()
    worker: threading.Thread | None = None
    for order in sys.stdin:
        if order.strip() == "move" and worker is None:
            worker = threading.Thread(target=mover.move, args=(stop,))
            worker.start()
        print(json.dumps(mover.num_bytes), flush=True)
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
    """Seconds from each question to its answer."""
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
            for news in connection.poll(POLL_SECONDS):
                if isinstance(news, Notified):
                    yield str(news.hint.seq), time.monotonic()
                elif isinstance(news, Answered) and news.ask is message:
                    is_answered = True
                    yield "beat", time.monotonic() - begun


def probe(arguments: argparse.Namespace) -> None:
    """Measures until standard input ends; answers each line with what was measured since the one before."""
    beats = connect(arguments, "worker", arguments.name, arguments.relay)
    leases = connect(arguments, "outer", "prober", "")
    heard = Series(lambda: heartbeats(beats))
    leased = Series(lambda: round_trips(leases, lambda: Lease(fragments=(0,)), Leased))
    print(json.dumps({"is_ready": True}), flush=True)
    for _ in sys.stdin:
        found = heard.take()
        answer = {
            "beats": [seconds for name, seconds in found if name == "beat"],
            "hints": {name: moment for name, moment in found if name != "beat"},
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
            for news in connection.poll(left):
                if isinstance(news, Notified):
                    yield str(news.hint.seq), time.monotonic()


def report(arguments: argparse.Namespace) -> None:
    """Run the reporter, answering each input line with its new samples."""
    series = Series(lambda: reports(connect(arguments, "evaluator", "reporter", "")))
    print(json.dumps({"is_ready": True}), flush=True)
    for _ in sys.stdin:
        print(json.dumps({"hints": dict(series.take())}), flush=True)
