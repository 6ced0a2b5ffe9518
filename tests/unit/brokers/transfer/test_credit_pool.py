"""Long links get a large credit, which the clients share within the broker's memory."""

from collections import deque
from types import SimpleNamespace

import pytest

from isles.brokers.base.events import MessageArrived
from isles.brokers.base.sessions import Owner
from isles.brokers.settings import BrokerSettings
from isles.brokers.transfer.downloads import Downloads
from isles.brokers.transfer.quotas import MemoryQuota
from isles.brokers.transfer.uploads import Uploads
from isles.proto.messages import BlobRef, Channel, Credit, Fetch, Upload

MIB = 1 << 20
BLOB = BlobRef(digest="ab" * 32, size_bytes=4 << 30)


def session(number):
    name = f"w{number}"
    owner = Owner("worker", name, "key")
    return SimpleNamespace(connections={}, token=name, incarnation="ab" * 8, role="worker", key_name="key", owner=owner)


def create(kind, **fields):
    settings = BrokerSettings(**fields)
    return kind(settings, MemoryQuota.per_direction(settings))


def grant(uploads, number):
    arrival = MessageArrived(Channel.CONTROL, b"", Upload(blob=BLOB))
    [granted] = uploads.admit(uploads.open(session(number), BLOB, None, 0.0), session(number), arrival, 0.0)
    return granted.message


def download(downloads, num_clients, credit_chunks=32):
    """Download over fast links of 80 ms, and return the bytes in flight after each round trip."""
    fetch = Fetch(transfer=1, digest=BLOB.digest, credit_chunks=credit_chunks)
    reads = deque(read for number in range(num_clients) for read in downloads.fetch(session(number), fetch, BLOB, 0))
    totals = []
    for trip in range(20):
        for read in reads:
            downloads.disk_is_done(read.download, read.num_bytes, 0.08 * trip)
        for _ in range(len(reads)):
            read = reads.popleft()
            credit = Credit(transfer=1, offset=read.offset + read.num_bytes)
            reads += downloads.credit(session(read.download - 1), credit, 0.08 * (trip + 1))
        totals.append(sum(read.num_bytes for read in reads))
    return totals


def test_uploads_beyond_the_pool_get_the_base_credit():
    uploads = create(Uploads)
    assert [grant(uploads, number).credit_chunks for number in range(256)] == [32] * 4 + [4] * 252


def test_the_uploads_of_a_client_count_once():
    uploads = create(Uploads)
    assert {grant(uploads, number % 4).credit_chunks for number in range(40)} == {32}


def test_the_next_uploads_share_the_pool_equally():
    uploads = create(Uploads)
    grants = [grant(uploads, number) for number in range(8)]
    for number in range(8):
        uploads.drop(grants[number].transfer)
        grants[number] = grant(uploads, number)
    assert {granted.credit_chunks for granted in grants} == {16}


@pytest.mark.parametrize(
    ("fields", "mib"),
    [
        ({}, 64),
        ({"credit_chunks": 2}, 4),
        ({"flight_bytes_max": 32 * MIB}, 8),
        ({"waiting_bytes_max": 64 * MIB}, 32),
    ],
)
def test_a_single_client_gets_what_the_settings_allow(fields, mib):
    assert 2 * grant(create(Uploads, **fields), 0).credit_chunks == mib
    assert (mib - 2) * MIB < max(download(create(Downloads, **fields), 1)) <= mib * MIB


def test_credit_stays_within_the_quota_of_a_key():
    uploads, downloads = create(Uploads), create(Downloads)
    for transfers in (uploads, downloads):
        transfers.memory.share({"key": 1, "others": 15})
    assert grant(uploads, 0).credit_chunks == 16
    assert 22 * MIB < max(download(downloads, 1)) <= 24 * MIB


def test_a_download_keeps_to_the_credit_of_its_client():
    assert max(download(create(Downloads), 1, credit_chunks=8)) == 16 * MIB


@pytest.mark.long
@pytest.mark.parametrize(("num_clients", "mib"), [(8, 256), (256, 512)])
def test_many_downloads_stay_within_the_memory_limit(num_clients, mib):
    assert 0.9 * mib * MIB < max(download(create(Downloads), num_clients)) <= mib * MIB
