"""How often a command and a broker repeat a request to S3."""

from unittest.mock import Mock

import pytest

from isles.brokers.store.cluster import blobs
from isles.brokers.store.errors import BucketRefusedError, BucketUnavailableError
from support.broker_harness import blob_of

DATA = b"payload"
NUM_FAILURES = blobs.COMMAND_TRIES_MAX + 1


def failing_store(error, monkeypatch, *, is_patient):
    monkeypatch.setattr(blobs, "RETRY_SECONDS", 0)
    bucket = Mock(**{"read.side_effect": [*[error("no")] * NUM_FAILURES, DATA]})
    objects = {blob_of(DATA).digest: ["name"]}
    return bucket, blobs.S3Blobs(bucket, Mock(), objects, epoch=0, upkeep=None, is_patient=is_patient)


@pytest.mark.parametrize(
    ("error", "num_tries"), [(BucketUnavailableError, blobs.COMMAND_TRIES_MAX), (BucketRefusedError, 1)]
)
def test_a_command_gives_up_with_the_error_of_s3(error, num_tries, monkeypatch):
    bucket, store = failing_store(error, monkeypatch, is_patient=False)
    with pytest.raises(error):
        store._read_remote(blob_of(DATA), 0, len(DATA))
    assert bucket.read.call_count == num_tries


@pytest.mark.parametrize("error", [BucketUnavailableError, BucketRefusedError])
def test_a_broker_outlasts_the_tries_of_a_command(error, monkeypatch):
    _, store = failing_store(error, monkeypatch, is_patient=True)
    assert store._read_remote(blob_of(DATA), 0, len(DATA)) == DATA
