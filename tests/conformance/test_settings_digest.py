"""The settings digest must stay stable, because stored merge records refer to it."""

from typing import Any

import pytest

from isles.proto.run.presets import PRESETS
from isles.proto.run.record import SETTINGS_ALWAYS_IN_DIGEST, RunRecord, SyncSettings

EVERY_VALUE: dict[str, Any] = {
    "preset": "decoupled",
    "interval_steps": 48,
    "has_dynamic_interval": False,
    "num_fragments": 4,
    "codec_up": "int4",
    "codec_down": "int4",
    "apply_rule": "rebase",
    "blend_alpha": 0.5,
    "accounting": "exact",
    "quorum": 1,
    "overlap_steps": 4.0,
    "grace_share": 0.9,
    "grace_min_seconds": 0.0,
    "grace_max_seconds": 10.0,
    "sync_requests": True,
    "merge_rule": "mean",
    "staleness_exponent": 0.0,
    "outer_learning_rate": 0.7,
    "outer_schedule": "constant",
    "outer_warmup_share": 0.0,
    "outer_final_share": 0.1,
    "outer_momentum": 0.5,
    "has_fractional_steps": True,
    "max_staleness": 64,
    "is_deterministic": False,
}
"""A value for each setting that the digest always covers. Never changed: new settings go in `NEUTRAL`."""

GOLDEN: dict[str, dict[str, Any]] = {
    "9c627a2294b08d5829f8c33d9fc40a13bef670e96e61c5476198921a307229cd": EVERY_VALUE,
    "330723bd48974c0479ad170e626ef4b66637324da335004bb44e8cc3d21accd3": EVERY_VALUE
    | {
        "preset": "streaming",
        "apply_rule": "blend",
        "accounting": "published",
        "quorum": 100_000,
        "outer_learning_rate": 0.4,
        "outer_momentum": 0.9,
    },
}
"""Digest -> the settings of a run. Lines are added, never changed."""

NEUTRAL: dict[str, Any] = {"bandwidth_mbit": None, "min_rounds": None, "bounded_influence": False, "step_scaling": None}
"""Each later setting -> its default, which keeps the earlier behaviour. Lines are added, never changed."""


class NewerSettings(SyncSettings):
    """The settings of a hypothetical later release."""

    colour: str = "none"
    weight: float = 1.0


@pytest.mark.parametrize("digest", GOLDEN)
def test_golden_digest_is_unchanged(digest: str) -> None:
    assert SyncSettings(**GOLDEN[digest]).digest == digest


def test_always_covered_settings_are_frozen() -> None:
    assert EVERY_VALUE.keys() == SETTINGS_ALWAYS_IN_DIGEST
    assert SyncSettings.model_fields.keys() >= SETTINGS_ALWAYS_IN_DIGEST


def test_later_settings_keep_their_neutral_defaults() -> None:
    fields = SyncSettings.model_fields
    assert {name: fields[name].get_default() for name in fields if name not in SETTINGS_ALWAYS_IN_DIGEST} == NEUTRAL


def test_presets_use_only_always_covered_settings() -> None:
    assert [name for preset in PRESETS.values() for name in preset if name not in SETTINGS_ALWAYS_IN_DIGEST] == []


@pytest.mark.parametrize("digest", GOLDEN)
def test_new_setting_changes_digest_only_when_used(digest: str) -> None:
    settings = GOLDEN[digest]
    assert NewerSettings(**settings).digest == digest
    assert NewerSettings(**settings, colour="none", weight=1).digest == digest
    used = {NewerSettings(**settings, colour="red").digest, NewerSettings(**settings, weight=0.5).digest}
    assert len({digest, *used}) == 3


@pytest.mark.parametrize("name", sorted(SETTINGS_ALWAYS_IN_DIGEST))
def test_each_always_covered_setting_changes_digest(name: str) -> None:
    other = SyncSettings.model_construct(**EVERY_VALUE | {name: None})
    assert other.digest not in GOLDEN


def test_old_run_record_recognises_its_settings_digest() -> None:
    record = RunRecord.model_validate(
        {
            "run": "demo",
            "seed": 1,
            "sync": EVERY_VALUE,
            "budget": {"rounds": 1},
            "manifest_digest": "0" * 64,
            "manifest": "",
        }
    )
    [digest, *_] = GOLDEN
    assert record.settings_epoch_of(digest) == 0
