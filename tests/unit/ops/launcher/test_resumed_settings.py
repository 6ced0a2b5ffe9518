"""The settings that `isles up` may change when it resumes a run."""

import pytest

from isles.ops.admin.change import resumed_record
from isles.ops.launcher.run_config import merge_with_stored
from isles.ops.run_dir import RunFolder
from isles.ops.settings import section_models
from isles.proto.config.loader import from_assignment, resolve
from isles.proto.errors import ConfigError
from isles.proto.run.record import Budget, RunRecord, SyncSettings

RECORD = RunRecord(
    run="main", seed=1, sync=SyncSettings(), budget=Budget(tokens=100), manifest_digest="0" * 64, manifest="{}"
)


def requested(assignment):
    return resolve(section_models(), flags=[from_assignment(assignment)])


def test_another_seed_is_refused(tmp_path):
    folder = RunFolder(tmp_path)
    folder.config.write_text(requested("run.seed=1").to_toml())
    with pytest.raises(ConfigError, match=r"run\.seed is 1 in the run of .* and cannot become 3"):
        merge_with_stored(folder, requested("run.seed=3"), RECORD)


def test_a_run_of_sites_stores_its_new_epochs_beside_the_budget():
    stored = RECORD.model_copy(update={"epochs": 1.0, "tokens_per_epoch": 100})
    resumed = resumed_record(stored, requested("run.epochs=3"), {}, lambda: Budget(tokens=300))
    assert (resumed.epochs, resumed.budget.tokens) == (3, 300)
