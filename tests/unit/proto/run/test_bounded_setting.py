"""The setting `sync.bounded_influence` in the run record."""

from isles.ops.admin.reconfigure import changed, differences, record_overrides
from isles.ops.settings import section_models
from isles.proto.config.loader import Override, resolve
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.workers.learner.comm.new_run import NewRun

MANIFEST = Manifest.build([TensorSpec(name, (2,), "float32", "parameter") for name in "abcd"], {}, 4)
TOKENS = Budget(tokens=1000)


def create(**settings):
    record = NewRun("main", SyncSettings(**settings), TOKENS).record(MANIFEST)
    return RunRecord.model_validate_json(record.model_dump_json())


def test_a_run_without_the_setting_does_not_mention_it():
    record = create()
    assert "bounded" not in record.model_dump_json()
    assert record.first_difference({"sync.bounded_influence": False}) is None
    assert "is False in this run" in record.first_difference({"sync.bounded_influence": True})


def test_the_setting_leaves_the_run_automatic():
    record = create(bounded_influence=True)
    assert record.sync.bounded_influence
    assert record.features == create().features
    assert record.first_difference({"sync.bounded_influence": True}) is None


def test_each_version_keeps_its_rule_when_the_setting_changes():
    first = create()
    second = changed(first, first.sync.model_copy(update={"bounded_influence": True}), TOKENS, ["bounded_influence"])
    third = changed(second, first.sync, TOKENS, ["bounded_influence"])
    assert differences(first, second) == {"sync.bounded_influence": [False, True]}
    assert differences(second, third) == {"sync.bounded_influence": [True, False]}
    assert not second.sync_of(first.sync.digest).bounded_influence
    assert third.sync_of(second.sync.digest).bounded_influence
    assert third.features == second.features == first.features


def test_another_preset_does_not_switch_the_setting_off():
    asked = resolve(section_models(), flags=[Override("sync.preset", "diloco", "a flag")])
    config = resolve(section_models(), flags=record_overrides(create(bounded_influence=True), asked))
    assert config.section("sync", SyncSettings).bounded_influence
