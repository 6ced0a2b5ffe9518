"""A home broker, relays and workers over real sockets, with a link that can be cut and that counts bytes."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any, Final

import pytest

from isles.ops.admin.key_dir import KeyFolder
from isles.ops.chaos.proxy import Network
from isles.ops.chaos.scheduler import CLEAR, LinkShape
from isles.proto.auth.key_files import client_file
from isles.proto.client.connection import ClientEvent
from isles.proto.client.protocol import Answered, Fetched, FetchFailed
from isles.proto.client.route import Route
from isles.proto.messages import (
    AskStatus,
    BlobRef,
    Commit,
    Contribution,
    Hello,
    Init,
    Initialised,
    Lease,
    Leased,
    MergeInput,
    MergeRecord,
    Message,
    Offer,
    Role,
    Status,
    Stored,
    Upload,
    VersionInfo,
    Welcome,
)
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.transport.address import Address
from support.broker_harness import blob_of
from support.wait import WAIT_SECONDS, until

POLL_SECONDS: Final = 0.25
ISLES: Final = Path(sys.executable).with_name("isles")
LINK: Final = "relay"
PARAMETERS: Final = b"parameters " * 1000


class JsonLines:
    """Collects a process's JSON lines in a background thread."""

    def __init__(self, stream: IO[str]) -> None:
        self._records: list[dict[str, Any]] = []
        self._changed = threading.Condition()
        self._stream = stream
        self._thread = threading.Thread(target=self._read)
        self._thread.start()

    def _read(self) -> None:
        for line in self._stream:
            record = json.loads(line) if line.startswith("{") else {"event": "printed", "text": line}
            with self._changed:
                self._records.append(record)
                self._changed.notify_all()

    def wait_for(self, event: str, num: int = 1, **fields: Any) -> dict[str, Any]:
        """Return the `num`-th record with this event and these fields, waiting for it if necessary."""

        def find() -> dict[str, Any] | None:
            found = [
                record for record in self._records if record["event"] == event and fields.items() <= record.items()
            ]
            return found[num - 1] if len(found) >= num else None

        with self._changed:
            wanted = self._changed.wait_for(find, WAIT_SECONDS)
        assert wanted, (event, fields, self._records[-20:])
        return wanted

    def of(self, event: str, num: int = 0) -> list[dict[str, Any]]:
        """Return all records of this event. First wait for `num` of them, since a reply can precede its log line."""
        if num:
            self.wait_for(event, num)
        with self._changed:
            return [record for record in self._records if record["event"] == event]

    def close(self) -> None:
        """Release the stream. Call this after the process has exited."""
        self._thread.join(WAIT_SECONDS)
        self._stream.close()


class BrokerProcess:
    """`isles broker` with the given flags. It can be killed and restarted."""

    def __init__(self, store: Path, *flags: object) -> None:
        self.store = store
        self._flags = flags
        self.start()

    def start(self, *more: object) -> None:
        environment = {key: value for key, value in os.environ.items() if not key.startswith("ISLES_")}
        command = [ISLES, "broker", "--store", self.store, "--port", 0, "--tick-seconds", 0.05, "--log-level", "debug"]
        self.process = subprocess.Popen(
            [str(part) for part in (*command, *self._flags, *more)],
            env=environment | {"OMP_NUM_THREADS": "1"},
            text=True,
            stderr=subprocess.PIPE,
        )
        assert self.process.stderr is not None
        self.logs = JsonLines(self.process.stderr)
        started = "relay.started" if "--upstream" in self._flags else "broker.started"
        self.address = Address.parse(str(self.logs.wait_for(started)["address"]))

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        self.process.send_signal(number)
        code = self.process.wait(WAIT_SECONDS)
        self.logs.close()
        return code

    def close(self) -> None:
        if self.process.poll() is None:
            self.stop(signal.SIGKILL)


class RegionClient:
    """The connection of a worker, outer or operator, and the events that it received."""

    def __init__(self, route: Route, role: Role, name: str, incarnation: str) -> None:
        self.id, self.incarnation = name, incarnation
        hello = Hello(role=role, id=name, incarnation=incarnation, region="us")
        self.connection = route.connect(hello)
        self.received: list[ClientEvent] = []

    def join(self) -> Welcome:
        return self.connection.wait_for_welcome(WAIT_SECONDS, address="here").welcome

    def wait_for(self, predicate: Callable[[Any], bool]) -> Any:
        """Return the first matching event, waiting for it if necessary."""
        self.poll_until(lambda: any(map(predicate, self.received)), f"an event for {self.id}")
        return next(filter(predicate, self.received))

    def answer(self, ask: Message) -> Message:
        """Wait for the final reply to this request."""
        reply: Message = self.wait_for(lambda event: isinstance(event, Answered) and event.ask is ask).reply
        return reply

    def ask(self, message: Message, payload: bytes | None = None) -> Message:
        self.connection.ask(message, payload)
        return self.answer(message)

    def fetch(self, blob: BlobRef) -> bytes:
        def is_result(event: ClientEvent) -> bool:
            return isinstance(event, Fetched | FetchFailed) and event.blob == blob and event not in before

        before = list(self.received)
        self.connection.fetch(blob, bytes_max=1 << 30)
        event = self.wait_for(is_result)
        assert isinstance(event, Fetched), event
        return bytes(event.data)

    def status(self) -> Status:
        status = self.ask(AskStatus())
        assert isinstance(status, Status)
        return status

    def poll_until(self, is_done: Callable[[], bool], description: str) -> None:
        """Poll the connection until `is_done` returns True."""

        def poll() -> None:
            self.received += self.connection.poll(POLL_SECONDS)

        until(is_done, description, between=poll, details=lambda: self.received[-5:])

    def close(self) -> None:
        self.connection.close()


class Region:
    """A home broker, a relay for the region `us`, and the link between them."""

    def __init__(self, folder: Path, *flags: object, keys: KeyFolder | None = None, home_flags: tuple = ()) -> None:
        self._folder = folder
        self._flags = flags
        self._closing: list[Any] = []
        self.keys = keys
        if keys is not None:
            keys.add("relay", "relay", 0)
            keys.add("me", "operator", 0)
            for name in ("us-1", "us-2"):
                keys.add(name, "worker", 0, relays=["relay"])
            home_flags += ("--keys", keys.path)
        self.home = self._keep(BrokerProcess(folder / "home", *home_flags))
        self.network = Network(self.home.address, [LINK])
        self.network.start()
        self.relay = self.add_relay("relay")

    def _keep(self, created: Any) -> Any:
        self._closing.append(created)
        return created

    def add_relay(self, name: str, *flags: object) -> BrokerProcess:
        upstream = self.network.addresses[LINK]
        own = ("--id", name) if self.keys is None else ("--key", self._key(name))
        more = ("--upstream", upstream, *own, "--region", "us", *self._flags, *flags)
        relay: BrokerProcess = self._keep(BrokerProcess(self._folder / name, *more))
        relay.logs.wait_for("link.joined")
        return relay

    def _key(self, name: str) -> Path | None:
        return None if self.keys is None else client_file(self.keys.path, name)

    def client(self, route: Route, name: str, role: Role, incarnation: str) -> RegionClient:
        client: RegionClient = self._keep(RegionClient(route, role, name, incarnation))
        client.join()
        return client

    def dial(self, name: str = "us-1", *, incarnation: str = "a1" * 8) -> RegionClient:
        """Create a worker without waiting for it to join."""
        route = Route(None, self._key(name), str(self.relay.address))
        client: RegionClient = self._keep(RegionClient(route, "worker", name, incarnation))
        return client

    def worker(
        self, name: str = "us-1", *, incarnation: str = "a1" * 8, relay: BrokerProcess | None = None
    ) -> RegionClient:
        """Join a worker through the given relay, or the default one."""
        address = str((relay or self.relay).address)
        return self.client(Route(None, self._key(name), address), name, "worker", incarnation)

    def at_home(self, name: str = "me", role: Role = "operator", *, incarnation: str = "0f" * 8) -> RegionClient:
        """Join a client directly at the home broker."""
        return self.client(Route(str(self.home.address), self._key(name)), name, role, incarnation)

    def cut(self) -> None:
        self.network.shape(LINK, LinkShape(is_blackhole=True))

    def heal(self) -> None:
        self.network.shape(LINK, CLEAR)

    def link_bytes(self, direction: Any) -> int:
        """Return the bytes that crossed the link, including protocol overhead."""
        return self.network.num_bytes(LINK, direction)

    def close(self) -> None:
        for created in reversed(self._closing):
            created.close()
        self.network.close()


@pytest.fixture
def make_region(tmp_path: Path) -> Iterator[Callable[..., Region]]:
    """Return a factory of regions that takes relay flags. Their processes end with the test."""
    created: list[Region] = []

    def make(*flags: object, has_keys: bool = False, home_flags: tuple = ()) -> Region:
        keys = KeyFolder(tmp_path / "keys") if has_keys else None
        created.append(Region(tmp_path, *flags, keys=keys, home_flags=home_flags))
        return created[-1]

    yield make
    for region in created:
        region.close()


@pytest.fixture
def initialise() -> Callable[[RegionClient], None]:
    """Return a function that makes a client start a run of two fragments."""

    def run(client: RegionClient, parameters: bytes = PARAMETERS) -> None:
        specs = [TensorSpec(f"w{number}", (2,), "float32", "parameter") for number in range(2)]
        manifest = Manifest.build(specs, {}, 2)
        record = RunRecord(
            run="trial",
            seed=1,
            sync=SyncSettings(num_fragments=2),
            budget=Budget(tokens=1000),
            manifest_digest=manifest.digest,
            manifest=manifest.to_text(),
        )
        assert isinstance(client.ask(Upload(blob=blob_of(parameters)), parameters), Stored)
        versions = tuple(
            VersionInfo(fragment=number, version=0, parameters_digest="0" * 64, parameters=blob_of(parameters))
            for number in range(2)
        )
        assert isinstance(client.ask(Init(run_record=record, versions=versions)), Initialised)
        client.connection.start()  # rejoin, as every worker does, to receive the new run record
        client.poll_until(lambda: bool(client.connection.client.session), "a WELCOME to the run")

    return run


@pytest.fixture
def offer_of() -> Callable[..., Offer]:
    """Return a function that builds a client's OFFER of some bytes."""

    def make(client: RegionClient, data: bytes, number: int = 0) -> Offer:
        return Offer(
            contribution=Contribution(
                id=ContributionId(client.id, 0, client.incarnation, number),
                base_version=0,
                blob=blob_of(data),
                codec="int4",
                tokens=1,
                steps=1,
                seconds=1.0,
            )
        )

    return make


@pytest.fixture
def commit() -> Callable[..., BlobRef]:
    """Return a function that commits offers as version 1 of fragment 0 and returns the update's blob."""

    def run(outer: RegionClient, offers: list[Offer], update: bytes) -> BlobRef:
        leased = outer.ask(Lease(fragments=(0,)))
        assert isinstance(leased, Leased)
        assert isinstance(outer.ask(Upload(blob=blob_of(update)), update), Stored)
        inputs = tuple(
            MergeInput(id=one.id, digest=one.blob.digest, base_version=0, tokens=1, steps=1, weight=1.0)
            for one in sorted((offer.contribution for offer in offers), key=lambda one: one.id)
        )
        message = Commit(
            commit_id="c0" * 8,
            fragment=0,
            epoch=leased.epochs[0],
            base_version=0,
            parameters_digest="1" * 64,
            optimizer_digest="3" * 64,
            update=blob_of(update),
            recipe=MergeRecord(ingredients=inputs, fraction=1.0, merge_rule="mean", settings_digest="2" * 64),
        )
        outer.ask(message)
        return blob_of(update)

    return run
