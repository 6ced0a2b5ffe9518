"""The copy of a learner's properties that its other ranks get."""

from unittest.mock import MagicMock

from isles.proto.run.record import Budget
from isles.workers.learner.session.live_view import LiveView, pack_view, unpack_view
from isles.workers.learner.view import View

NO_VALIDATIONS = {"comm_thread.watch.state": None}


class RaisedMeanwhile:
    """A run whose budget is doubled once its progress has been read."""

    work_done, workload, is_finished, is_at_rest = 10, None, False, False

    def __init__(self):
        self.record = MagicMock(run="main", budget=Budget(tokens=10))

    @property
    def progress(self):
        found, self.record.budget = self.merged_progress, Budget(tokens=20)
        return found

    @property
    def merged_progress(self):
        return 10 / self.record.budget.tokens

    @property
    def budget_reached(self):
        return self.merged_progress >= 1


def test_a_worker_in_a_run_computes_every_field():
    assert View.__dataclass_fields__.keys() <= vars(LiveView).keys()


def test_all_properties_follow_a_budget_that_is_raised_while_they_are_read(monkeypatch):
    monkeypatch.setattr("isles.workers.learner.session.live_view.SavedState", MagicMock())
    values, record = pack_view(LiveView(MagicMock(run_progress=RaisedMeanwhile(), **NO_VALIDATIONS)))
    copy = unpack_view(values)
    assert record.budget.tokens == 20
    assert (copy.budget["tokens"], copy.progress, copy.budget_reached) == (20, 0.5, False)
