"""Which parts of a run are automatic: at its creation, at a join, and after a change."""

import pytest

from isles.ops.admin.reconfigure import changed, differences, record_overrides
from isles.ops.launcher.script import plan_script
from isles.ops.run_dir import RunFolder, State
from isles.ops.settings import section_models
from isles.proto.config.loader import resolve
from isles.proto.errors import ConfigError
from isles.proto.rules.automatic import FIXED_BY
from isles.proto.run.features import (
    ADAPTIVE_WHITENING,
    AUTO_CODEC,
    AUTO_GRACE,
    AUTO_INTERVAL,
    AUTO_OUTER_STEP,
    HALF_RESIDUAL,
    STEP_SCALING,
    WIDE_WHITENING,
    merge_features,
)
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import SETTINGS_ALWAYS_IN_DIGEST, Budget, RunRecord, SyncSettings
from isles.workers.learner.comm.new_run import NewRun

MANIFEST = Manifest.build([TensorSpec(name, (2,), "float32", "parameter") for name in "abcd"], {}, 4)
TOKENS = Budget(tokens=1000)


def create(budget=TOKENS, **settings):
    sync = SyncSettings(**settings).with_fallbacks({"interval_steps": 9, "outer_momentum": 0.0})
    return RunRecord.model_validate_json(NewRun("main", sync, budget).record(MANIFEST).model_dump_json())


def lost(old, new):
    """Return the features that the merge records of one run have, and those of another lack."""
    return set(merge_features(old.features)) - set(merge_features(new.features))


@pytest.mark.parametrize(
    ("settings", "fixed"),
    [
        ({}, set()),
        ({"num_fragments": 4, "quorum": 2, "grace_min_seconds": 1}, set()),
        ({"codec_up": "int4"}, {AUTO_CODEC}),
        ({"codec_down": "step1.5"}, {AUTO_CODEC}),
        ({"interval_steps": 48}, {AUTO_INTERVAL, AUTO_CODEC}),
        ({"budget": Budget(rounds=8)}, {AUTO_INTERVAL, AUTO_CODEC}),
        ({"outer_momentum": 0.5}, {AUTO_OUTER_STEP}),
        ({"outer_schedule": "cosine"}, {AUTO_OUTER_STEP}),
        ({"grace_max_seconds": 0}, {AUTO_GRACE}),
        ({"is_deterministic": True}, {AUTO_INTERVAL, AUTO_CODEC, AUTO_GRACE}),
        ({"preset": "decoupled"}, set(FIXED_BY)),
        ({"preset": "streaming"}, set(FIXED_BY)),
    ],
)
def test_explicit_settings_win_even_at_their_default(settings, fixed):
    record = create(**settings)
    stated = {f"sync.{name}": value for name, value in settings.items() if name != "budget"}
    assert FIXED_BY.keys() - record.features == fixed
    assert (ADAPTIVE_WHITENING in merge_features(record.features)) == (AUTO_OUTER_STEP in record.features)
    assert (STEP_SCALING in record.features) == (AUTO_OUTER_STEP in record.features)
    assert record.first_difference(stated) is None


@pytest.mark.parametrize("stated", [{"sync.interval_steps": 10}, {"sync.preset": "diloco"}])
def test_a_joiner_is_refused_if_its_setting_would_be_ignored(stated):
    assert "automatic in this run" in create().first_difference(stated)


def test_a_joiner_may_state_the_stored_values_as_in_the_first_release():
    record = create()
    assert record.first_difference({f"sync.{name}": one for name, one in record.sync.model_dump().items()}) is None


def test_a_cap_stays_out_of_the_settings_and_their_digest():
    record = create(bandwidth_mbit=20)
    assert record.model_dump()["sync"].keys() == SETTINGS_ALWAYS_IN_DIGEST
    assert (record.bandwidth_mbit, record.sync.digest) == (20, create().sync.digest)
    assert record.first_difference({"sync.bandwidth_mbit": 20}) is None
    assert "20.0 in this run" in record.first_difference({"sync.bandwidth_mbit": 5})


@pytest.mark.parametrize("settings", [{"interval_steps": 8}, {"is_deterministic": True}, {"budget": Budget(rounds=8)}])
def test_a_cap_without_effect_is_refused(settings):
    with pytest.raises(ConfigError, match="needs an automatic interval"):
        create(bandwidth_mbit=20, **settings)


@pytest.mark.parametrize(
    "settings", [{"preset": "decoupled"}, {"codec_down": "step2"}, {"interval_steps": 8}, {"outer_momentum": 0.5}]
)
def test_presets_and_explicit_settings_keep_the_whole_residual(settings):
    assert HALF_RESIDUAL in lost(create(), create(**settings))


def test_a_change_fixes_only_its_part():
    old = create()
    assert changed(old, old.sync, TOKENS) == old
    new = changed(old, old.sync, TOKENS, ["interval_steps"])
    assert lost(old, new) == {AUTO_INTERVAL, AUTO_CODEC, HALF_RESIDUAL}
    codecs = {f"sync.codec_{direction}": ["automatic", "step1.5"] for direction in ("up", "down")}
    assert differences(old, new) == {"sync.interval_steps": ["automatic", 9], **codecs}
    assert differences(old, changed(old, old.sync, TOKENS, ["codec_up"])) == codecs
    new = changed(old, old.sync, TOKENS, ["merge_rule"])
    assert lost(old, new) == {
        AUTO_OUTER_STEP,
        ADAPTIVE_WHITENING,
        STEP_SCALING,
        WIDE_WHITENING,
        HALF_RESIDUAL,
    }


def test_step_scaling_has_a_switch_that_leaves_the_rest_automatic():
    on, off = create(), create(step_scaling=False)
    assert set(on.features) - set(off.features) == {STEP_SCALING}
    assert off.model_dump()["sync"] == on.model_dump()["sync"]
    assert changed(on, on.sync.model_copy(update={"step_scaling": False}), TOKENS, ["step_scaling"]) == off
    assert changed(off, off.sync, TOKENS) == off
    assert differences(on, off) == {"sync.step_scaling": [True, False]}
    assert off.first_difference({"sync.step_scaling": False}) is None
    assert "True in this run" in on.first_difference({"sync.step_scaling": False})
    with pytest.raises(ConfigError, match="cannot be turned on"):
        create(step_scaling=True, merge_rule="mean")


def test_a_cap_can_be_lifted():
    old = create(bandwidth_mbit=20)
    new = changed(old, old.sync.model_copy(update={"bandwidth_mbit": 0}), TOKENS, ["bandwidth_mbit"])
    assert new == create()
    assert differences(old, new) == {"sync.bandwidth_mbit": [20, 0]}


def test_a_resumed_script_gets_no_stored_value_of_an_automatic_part(tmp_path):
    record = create(codec_up="int8", bandwidth_mbit=20)
    config = resolve(section_models(), flags=record_overrides(record, resolve(section_models())))
    script = plan_script(["true"], RunFolder(tmp_path), State(), config, record)
    assert not script.conflict(record)
    assert script.settings["sync.codec_up"] == "int8"
