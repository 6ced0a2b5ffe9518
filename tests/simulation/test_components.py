"""Test the simulator's disk, network, exact values and credit checker."""

import random
from pathlib import Path

import pytest

from isles.brokers.store.blobs import FolderBlobs, MissingBlobError
from isles.ops.simulation.disk import CORRUPTIONS, FOLDER, PowerLostError, SimulatedFiles
from isles.ops.simulation.invariants import CreditChecker
from isles.ops.simulation.network import FaultWindow, Network
from isles.ops.simulation.values import Pair, counted, is_once_each, item_id_of, missing, one_hot
from isles.proto.errors import PayloadError
from isles.proto.messages import Channel, Chunk, Credit, Fetch, Grant
from support.broker_harness import blob_of

DATA = b"Hello World"
BLOB = blob_of(DATA)


def files(seed: int = 0) -> SimulatedFiles:
    return SimulatedFiles(random.Random(seed))


def test_durable_blob_survives_power_failure() -> None:
    for seed in range(20):
        disk = files(seed)
        blobs = FolderBlobs(FOLDER, disk)
        blobs.write(1, 0, DATA)
        blobs.finish(1, BLOB)
        disk.fail_power()
        assert FolderBlobs(FOLDER, disk).read(BLOB, 0, 11) == DATA


def test_unsynced_file_may_lose_any_bytes() -> None:
    left = set()
    for seed in range(60):
        disk = files(seed)
        with disk.create(Path("blobs/x")) as file:
            disk.write(file, DATA)
        disk.sync_folder(FOLDER)
        disk.fail_power()
        with disk.open(Path("blobs/x")) as file:
            left.add(file.read())
    assert {b"", DATA} < left
    assert any(data.strip(b"\0") == b"" and data for data in left)


def test_unsynced_folder_entry_may_be_lost() -> None:
    found = set()
    for seed in range(20):
        disk = files(seed)
        with disk.create(Path("blobs/x")) as file:
            disk.sync(file)
        disk.fail_power()
        found.add(tuple(disk.names(FOLDER)))
    assert found == {(), ("x",)}


def test_power_can_fail_during_a_blob_write() -> None:
    disk = files()
    blobs = FolderBlobs(FOLDER, disk)
    blobs.write(1, 0, DATA)
    disk.operations_left = 1
    with pytest.raises(PowerLostError):
        blobs.finish(1, BLOB)


def test_corrupt_blob_is_detected_on_read_or_when_suspect() -> None:
    seen = set()
    for seed in range(30):
        disk = files(seed)
        blobs = FolderBlobs(FOLDER, disk)
        blobs.write(1, 0, DATA)
        blobs.finish(1, BLOB)
        how = disk.corrupt(BLOB.digest)
        assert disk.is_corrupt(BLOB.digest)
        if how == "flip":
            assert blobs.read(BLOB, 0, 11) != DATA, "an unchanged modification time skips verification"
            blobs.mark_suspect(BLOB.digest)
        seen.add(how)
        for reader in (blobs, FolderBlobs(FOLDER, disk)):
            with pytest.raises((PayloadError, MissingBlobError)):
                reader.read(BLOB, 0, 11)
    assert seen == set(CORRUPTIONS)


def test_corrupt_blob_is_repaired_by_rewrite_or_restore() -> None:
    for seed in range(6):
        disk = files(seed)
        blobs = FolderBlobs(FOLDER, disk)
        for transfer in (1, 2):
            blobs.write(transfer, 0, DATA)
            blobs.finish(transfer, BLOB)
            assert not disk.is_corrupt(BLOB.digest)
            disk.corrupt(BLOB.digest)
        disk.restore(BLOB.digest)
        assert not disk.is_corrupt(BLOB.digest)
        disk.fail_power()
        assert blobs.read(BLOB, 0, 11) == DATA


def arrivals(network: Network, direction: str = "up", time: float = 0.0) -> list[float]:
    assert direction in ("up", "down")
    return network.send(b"c1", "l0", "near", "up" if direction == "up" else "down", Channel.CONTROL, time)


def test_link_keeps_order_except_under_reordering() -> None:
    network = Network(random.Random(1))
    times = [time for sent in range(100) for time in arrivals(network, time=sent / 10_000)]
    assert len(times) == 100
    assert times == sorted(times)
    network.begin(FaultWindow("reordering", "l0", 9.0))
    times = [time for sent in range(100) for time in arrivals(network, time=sent / 10_000)]
    assert times != sorted(times)


def test_one_way_partition_blocks_one_direction() -> None:
    network = Network(random.Random(1))
    network.begin(FaultWindow("one-way partition", "near", 5.0, "up"))
    assert arrivals(network, "up", 1.0) == []
    assert len(arrivals(network, "down", 1.0)) == 1
    assert len(arrivals(network, "up", 5.0)) == 1


def test_clogged_link_delivers_everything_afterwards() -> None:
    network = Network(random.Random(1))
    network.begin(FaultWindow("clog", "near", 5.0))
    assert {time for sent in range(10) for time in arrivals(network, time=sent / 10)} == {5.0}


def test_fault_affects_only_its_site() -> None:
    network = Network(random.Random(1))
    network.begin(FaultWindow("partition", "far", 5.0))
    assert len(arrivals(network)) == 1


def test_upload_beyond_credit_is_detected() -> None:
    checker = CreditChecker(chunk_bytes=10, credit_chunks=2)
    checker.on_receive(b"c", Grant(transfer=7, offset=0, credit_chunks=2), is_at_broker=False)
    checker.on_send(b"c", Chunk(transfer=7, offset=10), 10, is_from_broker=False)
    with pytest.raises(AssertionError, match="byte 30"):
        checker.on_send(b"c", Chunk(transfer=7, offset=20), 10, is_from_broker=False)
    checker.on_receive(b"c", Credit(transfer=7, offset=10), is_at_broker=False)
    checker.on_send(b"c", Chunk(transfer=7, offset=20), 10, is_from_broker=False)


def test_download_beyond_credit_is_detected() -> None:
    checker = CreditChecker(chunk_bytes=10, credit_chunks=1)
    with pytest.raises(AssertionError):
        checker.on_send(b"c", Chunk(transfer=7, offset=0), 10, is_from_broker=True)
    checker.on_receive(b"c", Fetch(transfer=7, digest="0" * 64), is_at_broker=True)
    checker.on_send(b"c", Chunk(transfer=7, offset=0), 10, is_from_broker=True)
    checker.on_receive(b"c", Credit(transfer=7, offset=10), is_at_broker=True)
    checker.on_send(b"c", Chunk(transfer=7, offset=10), 10, is_from_broker=True)


def test_each_item_has_its_own_counter() -> None:
    counters = [item_id_of(index, item) for index in range(8) for item in range(50)]
    total = sum(map(one_hot, counters))
    assert is_once_each(total)
    assert counted(total) == sorted(counters)
    assert not is_once_each(total + one_hot(counters[3]))
    assert missing(total, total - one_hot(counters[3])) == [counters[3]]


def test_value_encoding_round_trips() -> None:
    for value in (Pair(0), Pair(-7, one_hot(3)), Pair(12, -one_hot(900) - one_hot(901)), Pair(1, one_hot(0))):
        assert Pair.decode(value.encode()) == value


def test_invalid_value_bytes_are_refused() -> None:
    for data in (b"", b"1 2", b"a b c", b"1 2 3 4"):
        with pytest.raises(PayloadError):
            Pair.decode(data)


def test_value_arithmetic_is_exact() -> None:
    first, second = Pair(3, one_hot(1)), Pair(5, one_hot(1) + one_hot(2))
    assert first + second - second == first
    assert (second - first).counters == one_hot(2)
    assert first * 0.5 + (first - first * 0.5) == first
