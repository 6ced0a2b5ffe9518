"""Presets change only the defaults of the sync settings."""

from typing import Any, get_args

import pytest

from isles.proto.messages import Init, pack, unpack
from isles.proto.run.presets import PRESETS, QUORUM_MAX, Preset
from isles.proto.run.record import Budget, RunRecord, SyncSettings

NAMES: tuple[Preset, ...] = get_args(Preset)
UNIVERSAL = {"interval_steps", "codec_up", "codec_down", "preset"}
"""Settings that no preset fixes, because they depend on the run's length and links."""


def resolved(preset: Preset, **stated: Any) -> SyncSettings:
    return SyncSettings.model_validate({"preset": preset, **stated})


@pytest.mark.parametrize("preset", NAMES)
def test_a_preset_has_valid_settings(preset: Preset) -> None:
    sync = resolved(preset)
    assert {name: getattr(sync, name) for name in PRESETS[preset]} == PRESETS[preset]
    assert not PRESETS[preset].keys() & UNIVERSAL
    assert PRESETS[preset].keys() <= SyncSettings.model_fields.keys()


def test_every_preset_has_a_table_and_every_table_is_a_preset() -> None:
    assert set(PRESETS) == set(NAMES)


def test_the_default_preset_is_decoupled() -> None:
    assert SyncSettings().fixed_values() == resolved("decoupled").fixed_values()
    assert PRESETS["decoupled"] == {}


@pytest.mark.parametrize("preset", NAMES)
def test_an_explicit_setting_overrides_the_preset(preset: Preset) -> None:
    usual = SyncSettings()
    for name in PRESETS[preset]:
        assert getattr(resolved(preset, **{name: getattr(usual, name)}), name) == getattr(usual, name)


@pytest.mark.parametrize("preset", ["diloco", "streaming", "local-sgd"])
def test_synchronous_presets_wait_for_all_learners(preset: Preset) -> None:
    assert resolved(preset).quorum == QUORUM_MAX


def test_an_unknown_preset_is_refused_by_its_name() -> None:
    with pytest.raises(ValueError, match=r"(?s)preset.*local-sgd"):
        SyncSettings.model_validate({"preset": "fedavg"})


@pytest.mark.parametrize("preset", NAMES)
def test_a_record_holds_resolved_values(preset: Preset) -> None:
    """A default that is left out would come back as the preset's."""
    usual = SyncSettings()
    sync = resolved(preset, **{name: getattr(usual, name) for name in PRESETS[preset]})
    record = RunRecord(run="demo", seed=1, sync=sync, budget=Budget(rounds=1), manifest_digest="0" * 64, manifest="")
    init = Init(run_record=record, versions=())
    assert unpack(pack(init)) == init
    assert RunRecord.model_validate_json(record.model_dump_json()) == record
    omitted = {"bandwidth_mbit", "min_rounds", "bounded_influence", "step_scaling"}
    assert sync.model_dump(exclude_defaults=True).keys() == SyncSettings.model_fields.keys() - omitted
