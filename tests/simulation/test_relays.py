"""Test relay scenarios, routing and caching in the fault simulator."""

import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from isles.brokers.base import events as broker
from isles.brokers.store.blobs import FolderBlobs
from isles.ops.simulation.delivery import Delivery
from isles.ops.simulation.disk import FOLDER, SimulatedFiles
from isles.ops.simulation.event_queue import Timeline
from isles.ops.simulation.faults import RELAY_FAULTS
from isles.ops.simulation.injectors import RELAY_INJECTORS
from isles.ops.simulation.invariants import CreditChecker
from isles.ops.simulation.network import LAN, Network
from isles.ops.simulation.nodes.process import Clock, Process
from isles.ops.simulation.relay_scenario import SITES, RelayScenario
from isles.ops.simulation.scenario import Scenario
from isles.ops.simulation.simulator import Simulator
from isles.proto.client.protocol import Send
from isles.proto.messages import Channel, Chunk, Done, Hint, Message, NewVersion, Offer
from support.broker_harness import blob_of

WITH_RELAYS_IN_TWO_REGIONS = 20
WITH_DIRECT_ROUTE = 21
WITH_SMALL_CHUNKS = 41


def relay_scenario(seed: int) -> RelayScenario:
    return Scenario.draw(seed, random.Random(seed)).relays


def test_minority_of_seeds_covers_all_relay_variants() -> None:
    relays = [one for one in map(relay_scenario, range(400)) if one.regions]
    assert 20 < len(relays) < 100
    assert {one.regions for one in relays} == set(SITES)
    assert {one.settings.ack for one in relays} == {"home", "region"}
    assert {one.has_direct_route for one in relays} == {False, True}
    assert set().union(*(one.kinds for one in relays)) == set(RELAY_FAULTS) == set(RELAY_INJECTORS)


def test_a_seed_without_relays_has_none_of_their_faults() -> None:
    for seed in range(100):
        scenario = Scenario.draw(seed, random.Random(seed))
        if not scenario.relays.regions:
            assert not scenario.faults.kinds & set(RELAY_FAULTS)


def run(seed: int) -> tuple[Simulator, list[str]]:
    history: list[str] = []
    simulator = Simulator(seed, note=history.append)
    assert not simulator.run().fault
    return simulator, history


@pytest.mark.long
def test_regional_traffic_goes_through_the_relay() -> None:
    simulator, history = run(WITH_RELAYS_IN_TWO_REGIONS)
    for machine in simulator.relays.machines:
        assert any(f"broker receives from {machine.name}: Offer" in line for line in history)
        assert any(f"{machine.name} receives from broker: VersionReply" in line for line in history)
    behind = {slot.name for slot in simulator.slots if simulator.relays.relay_of(slot)}
    assert behind
    assert not any(f"broker receives from {name}:" in line for line in history for name in behind)


@pytest.mark.long
def test_a_payload_is_fetched_once_for_a_region() -> None:
    _, history = run(WITH_RELAYS_IN_TWO_REGIONS)
    fetches = [line for line in history if ": Fetch " in line]
    asked = sum("relay" in line.split(" receives from ")[0] for line in fetches)
    passed = sum("broker receives from relay" in line for line in fetches)
    assert 0 < passed < asked


@pytest.mark.long
def test_a_seed_moves_payloads_in_every_way(monkeypatch):
    seen, flush, flush_answers = set(), Delivery.flush, Delivery._flush_answers

    def see_offers(delivery, process):
        for send in process.actor.outbox:
            if type(send.message) is Offer and send.payload is not None:
                seen.add(f"whole from a {'relay' if 'relay' in process.name else 'worker'}")
            elif type(send.message) is Chunk:
                seen.add("granted")
        flush(delivery, process)

    def see_versions(delivery, outbox):
        for send in outbox:
            if type(version := send.message) is NewVersion:
                how = "announced" if send.payload is None else "pushed"
                is_chunked = send.payload is not None and len(send.payload) < version.updates[0].size_bytes
                seen.add(f"{how}{' in chunks' * is_chunked} to a {'relay' if version.recipients else 'worker'}")
        flush_answers(delivery, outbox)

    monkeypatch.setattr(Delivery, "flush", see_offers)
    monkeypatch.setattr(Delivery, "_flush_answers", see_versions)
    assert not Simulator(WITH_SMALL_CHUNKS).run().fault
    ways = ("whole from", "announced to", "pushed to", "pushed in chunks to")
    assert seen == {"granted", *(f"{way} a {peer}" for way in ways for peer in ("worker", "relay"))}


@pytest.mark.long
def test_learner_fails_over_to_home_and_back() -> None:
    _, history = run(WITH_DIRECT_ROUTE)
    assert any("goes to broker" in line for line in history)
    assert any("goes to relay" in line for line in history)


class FakeHost:
    """Fake host that sends its outbox and ignores incoming messages."""

    def __init__(self) -> None:
        self.outbox: list[broker.Send] = []
        self.notifications: list[Hint] = []

    def deliver(self, event: broker.MessageArrived) -> None:
        pass

    def drop_or_defer(self, later: Callable[..., None], *arguments: Any) -> bool:
        return False

    def plan_disk(self) -> None:
        pass


class RecordingActor:
    """Fake actor that records incoming messages."""

    def __init__(self) -> None:
        self.outbox: list[Send] = []
        self.received: list[Message] = []

    def receive(self, message: Message, payload: object, now: float) -> None:
        self.received.append(message)


@pytest.mark.parametrize("reroutes", [False, True])
def test_rerouted_process_drops_messages_in_flight(reroutes: bool) -> None:
    timeline, network = Timeline(), Network(random.Random(0))
    host = FakeHost()
    before, after = (Delivery(timeline, network, hub, CreditChecker(4096, 8)) for hub in (host, FakeHost()))
    process = Process("l0", LAN, b"", Clock(), RecordingActor(), before)
    before.adopt(process)
    host.outbox.append(broker.Send(Channel.CONTROL, process.connection, Done()))
    before.flush_broker()
    if reroutes:
        after.adopt(process)
    timeline.advance()
    assert process.actor.received == ([] if reroutes else [Done()])
    assert before.num_deliveries == (not reroutes)


def test_restored_disk_equals_its_copy() -> None:
    files = SimulatedFiles(random.Random(0))
    with files.create(Path("a")) as file:
        files.write(file, b"a")
    copy = files.copy_all()
    files.create(Path("b")).close()
    files.put_all(copy)
    files.fail_power()
    assert files.names(Path()) == ["a"]
    with files.open(Path("a")) as file:
        assert file.read() == b"a"


def test_relay_corruption_skips_partial_blobs() -> None:
    [machine, *_] = Simulator(WITH_RELAYS_IN_TWO_REGIONS).relays.machines
    whole, partial = b"whole", b"half written"
    blobs = FolderBlobs(FOLDER, machine._files)
    blobs.write(1, 0, whole)
    blobs.finish(1, blob_of(whole))
    blobs.write(2, 0, partial)
    assert blob_of(whole).digest[:12] in machine.corrupt()
    assert machine.corrupt() == ""
    blobs.finish(2, blob_of(partial))
    assert blobs.read(blob_of(partial), 0, len(partial)) == partial
