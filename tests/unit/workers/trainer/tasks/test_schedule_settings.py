"""The type of the learning-rate schedule reaches every worker of a run, or that worker is refused."""

from types import SimpleNamespace

import pytest
import torch

from isles.brokers.routing.join import _hello_fault
from isles.proto.errors import ConfigError
from isles.proto.messages import Hello
from isles.proto.run.features import FEATURES, LR_SCHEDULER
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.tasks.custom import CustomTask
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.sharing import adopt
from isles.workers.trainer.training.run_task import shared_task_settings

WSD = {"lr_scheduler_type": "wsd", "decay_fraction": 0.5}


def test_a_joiner_takes_the_schedule_from_the_run():
    record = shared_task_settings(load_task("gpt", WSD))
    assert load_task("gpt", adopt(record, {})).schedule == LearningRateSchedule(2e-3, kind="wsd", decay_fraction=0.5)
    with pytest.raises(ConfigError, match="lr_scheduler_type is 'wsd' in this run"):
        adopt(record, {"lr_scheduler_type": "cosine"})


def test_a_cosine_run_records_nothing_new():
    assert not shared_task_settings(load_task("gpt", {"lr_scheduler_type": "cosine"})).keys() & WSD.keys()


@pytest.mark.parametrize(
    ("settings", "message"),
    [({"decay_fraction": 0.5}, "needs --lr-scheduler-type wsd"), ({**WSD, "warmup_fraction": 0.6}, "overlap")],
)
def test_a_decay_that_cannot_apply_is_refused(settings, message):
    with pytest.raises(ConfigError, match=message):
        load_task("gpt", settings)


def test_a_custom_task_follows_the_setting_unless_it_has_its_own_schedule():
    task = CustomTask(SimpleNamespace(settings={}), WSD)
    assert (task.schedule.kind, shared_task_settings(task)) == ("wsd", WSD)
    own = CustomTask(SimpleNamespace(schedule=LearningRateSchedule(1.0)), {"lr_scheduler_type": "polynomial"})
    assert own.schedule == LearningRateSchedule(1.0)


@pytest.mark.parametrize("kind", ["cosine", "linear", "constant", "wsd"])
def test_a_worker_that_knows_only_the_cosine_is_told_at_the_join(kind):
    run = NewRun("main", SyncSettings(), Budget(tokens=9), task="own:Task", task_settings={"lr_scheduler_type": kind})
    record = run.record(run.manifest(describe(torch.nn.Linear(64, 64))))
    older = tuple(feature for feature in FEATURES if feature != LR_SCHEDULER)
    fault = _hello_fault(Hello(role="worker", id="old", incarnation="aa" * 8, features=older), record)
    assert fault is None if kind == "cosine" else "feature lr-scheduler, which worker old lacks" in fault.text
    assert _hello_fault(Hello(role="worker", id="new", incarnation="aa" * 8, features=FEATURES), record) is None
