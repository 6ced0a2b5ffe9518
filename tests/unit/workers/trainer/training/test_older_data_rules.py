"""A worker warns when it resumes a run that reads its data by the rules of an earlier release."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from isles.proto.run.record import Budget
from isles.workers.trainer.data.versions import DATA_VERSION
from isles.workers.trainer.training.worker import _Worker


def warnings_of(task, settings, version=3):
    record = SimpleNamespace(task=task, task_settings=settings, budget=Budget(tokens=9))
    worker, learner = SimpleNamespace(logger=Mock()), SimpleNamespace(record=record, versions={0: 0, 1: version})
    _Worker._log_run(worker, None, learner, record.budget)
    return [(call.args[0], call.kwargs["text"]) for call in worker.logger.warning.call_args_list]


@pytest.mark.parametrize("task", ["gpt", "hf"])
@pytest.mark.parametrize(("stored", "version"), [({"data_version": 8}, 8), ({}, 1)])
def test_the_warning_names_the_version_and_the_guide(task, stored, version):
    [(event, text)] = warnings_of(task, {"data": "rows.csv"} | stored)
    assert event == "data.older_rules"
    assert f"keeps data version {version}," in text
    assert "docs/upgrading.md" in text


@pytest.mark.parametrize(
    ("task", "settings", "version"),
    [
        ("hf", {"data": "rows.csv", "data_version": DATA_VERSION}, 3),
        ("hf", {"data": "rows.csv", "data_version": 12}, 3),
        ("hf", {"data": "rows.csv", "data_version": 8}, 0),
        ("own:Task", {"data": "rows.csv"}, 3),
        ("gpt", {}, 3),
    ],
    ids=["current rules", "no later correction", "new run", "custom task", "corpus"],
)
def test_other_runs_get_no_warning(task, settings, version):
    assert warnings_of(task, settings, version) == []
