"""Run records that earlier releases stored."""

import copy
import json

import pytest
from pydantic import ValidationError

from isles.proto.run.migration import migrate
from isles.proto.run.record import RunRecord, parse_stored_record

STORED = {
    "run": "demo",
    "seed": 1,
    "sync": {"books": "published", "has_cues": False, "horizon_versions": 7},
    "past_sync": [{"books": "exact", "has_cues": True, "horizon_versions": 9}],
    "budget": {"rounds": 1},
    "manifest_digest": "0" * 64,
    "manifest": "",
}


def test_renamed_settings_keep_their_values_in_every_settings_epoch():
    record = parse_stored_record(json.dumps(STORED))
    found = [(sync.accounting, sync.sync_requests, sync.max_staleness) for sync in record.every_sync]
    assert found == [("exact", True, 9), ("published", False, 7)]
    assert parse_stored_record(record.model_dump_json()) == record


def test_the_migration_is_pure_and_idempotent():
    stored = copy.deepcopy(STORED)
    assert migrate(migrate(stored)) == migrate(stored) != stored
    assert stored == STORED


def test_a_record_that_was_not_stored_is_not_migrated():
    with pytest.raises(ValidationError, match="has_cues"):
        RunRecord.model_validate(STORED)


@pytest.mark.parametrize("damaged", [[], {}, STORED | {"sync": 3}, STORED | {"past_sync": 3}])
def test_a_damaged_record_fails_validation(damaged):
    with pytest.raises(ValidationError):
        parse_stored_record(json.dumps(damaged))
