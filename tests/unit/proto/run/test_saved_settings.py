"""Sync settings that are saved and loaded again behave the same, and keep their bytes in a run record."""

import ast
import copy
import json
import tomllib
from itertools import product

import pytest

from isles.ops.admin.reconfigure import changed, record_overrides
from isles.ops.launcher.run_config import merge_with_stored, with_derived
from isles.ops.monitor.history import as_json
from isles.ops.run_dir import RunFolder
from isles.ops.settings import section_models
from isles.proto.config.loader import Config, Override, resolve
from isles.proto.errors import ConfigError
from isles.proto.messages import Init, pack, unpack
from isles.proto.rules.automatic import AUTO_SETTINGS, FIXED_BY, automatic_keys
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.presets import PRESETS
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.environment import default_sync

MODELS = {"sync": SyncSettings}
MANIFEST = Manifest.build([TensorSpec(name, (2,), "float32", "parameter") for name in "abcd"], {}, 4)
DEFAULTS = SyncSettings().fixed_values()
GIVEN = [
    {},
    {"quorum": 2, "bandwidth_mbit": 5.0},
    {"is_deterministic": True},
    *({"preset": name} for name in PRESETS),
    *({name: DEFAULTS[name]} for name in sorted(AUTO_SETTINGS)),
]


def record_of(sync):
    return NewRun("main", sync, Budget(tokens=1000)).record(MANIFEST)


def flags(models=MODELS, **values):
    return resolve(models, flags=[Override(f"sync.{name}", value, "a flag") for name, value in values.items()])


def from_repr(sync):
    call = ast.parse(repr(sync), mode="eval").body
    return SyncSettings(**{one.arg: ast.literal_eval(one.value) for one in call.keywords})


def unpickled(sync):
    loaded = SyncSettings.__new__(SyncSettings)
    loaded.__setstate__(copy.deepcopy(sync.__getstate__()))
    return loaded


def through_file(sync, path):
    path.write_text(Config({"sync": sync}, {}).to_toml())
    return resolve(MODELS, file=path).sections["sync"]


@pytest.mark.parametrize("given", GIVEN, ids=str)
def test_saved_settings_create_the_same_run(given, tmp_path):
    sync = SyncSettings(**given)
    loaded = {
        "dump": SyncSettings(**sync.model_dump()),
        "short dump": SyncSettings(**sync.model_dump(exclude_defaults=True)),
        "dict": SyncSettings(**dict(sync)),
        "json": SyncSettings.model_validate_json(sync.model_dump_json()),
        "toml": through_file(sync, tmp_path / "run.toml"),
        "flags": flags(**{name: str(value) for name, value in sync.model_dump().items()}).sections["sync"],
        "repr": from_repr(sync),
        "copy": copy.deepcopy(sync.model_copy()),
        "pickle": unpickled(sync),
    }
    for method, one in loaded.items():
        assert (one, one.has_explicit_fragments, record_of(one)) == (
            sync,
            sync.has_explicit_fragments,
            record_of(sync),
        ), method


def test_settings_are_equal_only_if_they_create_the_same_run():
    def behaviour(sync):
        return sync.has_explicit_fragments, record_of(sync)

    every_sync = [SyncSettings(**given) for given in (*GIVEN, {"is_deterministic": True, "interval_steps": 48})]
    for first, second in product(every_sync, repeat=2):
        is_alike = behaviour(first) == behaviour(second)
        assert (first == second, len({first, second}) == 1) == (is_alike, is_alike), (first, second)
    assert SyncSettings(interval_steps=48) != SyncSettings()
    assert SyncSettings(interval_steps="auto", quorum=1) == SyncSettings()


def test_fixing_an_automatic_value_starts_no_settings_epoch_and_the_record_equals_its_stored_form():
    record = record_of(SyncSettings())
    fixed = changed(record, record.sync, record.budget, ["interval_steps"])
    assert (fixed.sync != record.sync, fixed.sync.digest, fixed.past_sync) == (True, record.sync.digest, ())
    later = changed(fixed, fixed.sync.model_copy(update={"merge_rule": "mean"}), record.budget, ["merge_rule"])
    assert RunRecord.model_validate_json(later.model_dump_json()) == later != fixed


def test_only_what_isles_chooses_is_written_as_auto():
    def automatic(sync):
        return {name for name, value in sync.model_dump().items() if value == "auto"}

    assert automatic(SyncSettings()) == AUTO_SETTINGS
    assert automatic(SyncSettings(preset="decoupled")) == {"num_fragments"}
    partly = SyncSettings(outer_momentum=0.9)
    assert (partly.model_dump()["outer_learning_rate"], partly.model_dump()["interval_steps"]) == (0.7, "auto")


def test_auto_leaves_attributes_digest_and_wire_as_they_are():
    sync = SyncSettings(**dict.fromkeys(AUTO_SETTINGS, "auto"))
    assert (sync.interval_steps, sync.digest) == (48, SyncSettings(**DEFAULTS).digest)
    record = record_of(sync).model_copy(update={"past_sync": (sync,)})
    stored = json.loads(record.model_dump_json())
    assert [stored["sync"], *stored["past_sync"]] == [DEFAULTS, DEFAULTS]
    spelled_out = record.model_copy(update={"sync": SyncSettings(**DEFAULTS), "past_sync": (SyncSettings(**DEFAULTS),)})
    assert pack(Init(run_record=record, versions=())) == pack(Init(run_record=spelled_out, versions=()))


@pytest.mark.parametrize("given", [{}, {"interval_steps": 48}, {"preset": "decoupled"}], ids=str)
def test_the_settings_of_a_received_record_show_and_keep_its_automatic_parts(given):
    record = unpack(pack(Init(run_record=record_of(SyncSettings(**given)), versions=()))).run_record
    [shown] = as_json(record, {}, 0, [])["settings"]
    assert shown["interval_steps"] == (48 if given else "auto")
    assert record_of(SyncSettings(**shown)).features == record.features
    assert record.first_difference({f"sync.{name}": value for name, value in shown.items()}) is None


def test_the_file_of_a_resumed_run_says_auto():
    record = RunRecord.model_validate_json(record_of(SyncSettings(interval_steps=7)).model_dump_json())
    models = section_models()
    config = resolve(models, flags=record_overrides(record, resolve(models)))
    written = tomllib.loads(config.to_toml(automatic_keys(record.features)))["sync"]
    assert (written["interval_steps"], written["merge_rule"], written["num_fragments"]) == (7, "auto", 4)


def test_auto_overrides_a_value_of_a_lower_layer(tmp_path, monkeypatch):
    folder = RunFolder(tmp_path)
    folder.config.write_text("[sync]\ninterval_steps = 7\n")
    from_variable = resolve(MODELS, file=folder.config, environment={"ISLES_SYNC__INTERVAL_STEPS": "AUTO"})
    from_flag = merge_with_stored(folder, with_derived(flags(section_models(), interval_steps="auto")), None)
    for config in (from_variable, from_flag):
        assert config.stated_in("sync") == {}
        assert FIXED_BY.keys() <= set(record_of(config.sections["sync"]).features)
    monkeypatch.setenv("ISLES_SYNC__INTERVAL_STEPS", "auto")
    assert not default_sync().model_fields_set


def test_auto_for_a_value_that_a_run_has_fixed_is_refused():
    asked = flags(section_models(), interval_steps="auto")
    assert record_overrides(record_of(SyncSettings()), asked)
    with pytest.raises(ConfigError, match="interval_steps is fixed at 7"):
        record_overrides(record_of(SyncSettings(interval_steps=7)), asked)


def test_a_setting_that_is_never_automatic_refuses_auto():
    with pytest.raises(ValueError, match="quorum"):
        SyncSettings(quorum="auto")
    with pytest.raises(ConfigError, match=r"from 1 to 100000$"):
        flags(quorum="auto")
    with pytest.raises(ConfigError, match=r"from 1 to 1000000, or auto$"):
        flags(interval_steps="automatic")


def test_a_copy_takes_auto():
    copied = SyncSettings(interval_steps=7).model_copy(update={"interval_steps": "auto", "max_staleness": 8})
    assert repr(copied) == repr(SyncSettings(max_staleness=8))
    assert copied.interval_steps == 48


def test_an_unknown_name_is_refused_also_by_a_copy():
    with pytest.raises(ValueError, match="has_cues"):
        SyncSettings(has_cues=False)
    with pytest.raises(ValueError, match=r"no setting sync\.has_cues; .* sync_requests"):
        SyncSettings().model_copy(update={"has_cues": False})
