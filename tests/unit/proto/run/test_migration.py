"""Run records that earlier releases stored."""

import copy
import json

import pytest
from pydantic import ValidationError

from isles.proto.run.features import RUN_FEATURES, merge_features
from isles.proto.run.migration import migrate, multiplied_weight_decay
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


@pytest.mark.parametrize(
    ("flags", "level"),
    [
        ({}, 0),
        ({"has_strict_checks": False, "has_stricter_checks": False}, 0),
        ({"has_strict_checks": True}, 1),
        ({"has_strict_checks": True, "has_stricter_checks": True}, 2),
        ({"strictness": 3}, 3),
    ],
)
def test_a_run_keeps_the_refusals_of_the_release_that_began_it(flags, level):
    record = parse_stored_record(json.dumps(STORED | flags))
    assert record.strictness == parse_stored_record(record.model_dump_json()).strictness == level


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


KEPT = [
    "absolute-buffers", "simultaneous-fragments", "auto-interval", "auto-outer-step", "auto-grace", "auto-codec",
    "step-scaling", "private-sites",
]  # fmt: skip
DROPPED = [
    "fixed-order-sums", "adaptive-whitening", "wide-whitening", "timely-whitening", "shared-scaling", "half-residual",
    "paced-sites", "bounded-influence", "data-sources", "lr-scheduler", "data-version-4", "seq2seq",
]  # fmt: skip
SWITCHES = ("may_wait_first", "keeps_fast_steps", "bounds_outages", "separates_decay")


def read(**fields):
    return parse_stored_record(json.dumps(STORED | fields))


@pytest.mark.parametrize("kept", [[], KEPT, *([name] for name in KEPT)])
def test_a_run_keeps_its_choices_and_gains_none(kept):
    record = read(features=[*DROPPED[:6], *kept, *DROPPED[6:]])
    assert (list(record.features), record.min_rounds) == (kept, 0)


@pytest.mark.parametrize("is_on", [False, True])
def test_the_switches_of_earlier_rules_are_dropped(is_on):
    record = read(**dict.fromkeys(SWITCHES, is_on))
    assert record == read()
    assert json.loads(record.model_dump_json()).keys().isdisjoint(SWITCHES)


def test_the_validation_sample_and_the_number_of_rounds_are_kept():
    fields = {"has_random_validation": True, "stretch_tokens": 70, "min_rounds": 5}
    assert json.loads(read(**fields).model_dump_json()).items() >= fields.items()


@pytest.mark.parametrize(
    ("fields", "is_multiplied"),
    [
        ({}, False),
        ({"features": ["auto-interval"]}, False),
        ({"features": ["auto-outer-step"]}, True),
        ({"features": ["auto-outer-step"], "separates_decay": False}, True),
        ({"features": ["auto-outer-step"], "separates_decay": True}, False),
    ],
)
def test_only_an_early_automatic_outer_step_multiplied_the_decay(fields, is_multiplied):
    assert multiplied_weight_decay(STORED | fields) == is_multiplied


@pytest.mark.parametrize(
    ("features", "added"),
    [
        ((), ()),
        (("auto-interval", "auto-codec"), ()),
        (("auto-outer-step", "auto-interval"), ("adaptive-whitening", "wide-whitening")),
        (("auto-outer-step", "auto-codec"), ("adaptive-whitening", "wide-whitening")),
        (RUN_FEATURES, ("adaptive-whitening", "wide-whitening", "half-residual")),
    ],
)
def test_a_new_merge_record_lists_the_arithmetic_that_follows_from_the_run(features, added):
    assert merge_features(features) == (*features, "fixed-order-sums", *added)
