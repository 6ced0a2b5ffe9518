"""A worker prepares its task again if another has created the run meanwhile."""

from isles.workers.trainer.training import worker


def test_a_worker_that_loses_the_race_to_create_the_run_logs_its_device_once(address, configure, join, monkeypatch):
    make_task = worker.make_task

    def make_task_too_late(*arguments):
        monkeypatch.setattr(worker, "make_task", make_task)
        join(configure(address, worker__id="us-1"))
        return make_task(*arguments)

    monkeypatch.setattr(worker, "make_task", make_task_too_late)
    events = join(configure(address)).events()
    assert events.count("steps.planned") == 2
    assert events.count("device.selected") == 1
