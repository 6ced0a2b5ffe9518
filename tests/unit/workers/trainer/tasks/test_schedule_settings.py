"""The type of the learning-rate schedule reaches every worker of a run, or that worker is refused."""

from types import SimpleNamespace

import pytest

from isles.proto.errors import ConfigError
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
