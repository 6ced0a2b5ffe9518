"""When the evaluator evaluates: a function of versions and time."""

import pytest

from isles.proto.observability.validation_marks import ValidationSchedule
from isles.workers.trainer.training.evaluator import EvalSchedule


def schedule(**settings: float) -> EvalSchedule:
    return EvalSchedule(**{"every_cycles": 1, "every_seconds_min": 5.0, "quiet_seconds": 3.0, **settings})  # type: ignore[arg-type]


def test_an_evaluation_is_due_once_every_fragment_has_advanced() -> None:
    one = schedule()
    one.note_evaluated({0: 4, 1: 4}, begun_at=0.0)
    one.see({0: 7, 1: 4}, now=10.0)
    assert one.is_behind
    assert not one.is_due(10.0, is_finished=False)
    one.see({0: 7, 1: 5}, now=11.0)
    assert one.is_due(11.0, is_finished=False)
    assert not schedule(every_cycles=2).is_due(11.0, is_finished=False)


def test_validation_time_is_capped_until_the_run_finishes():
    one = schedule(time_fraction_max=0.05)
    one.note_evaluated({0: 4}, begun_at=100.0, busy_seconds=30.0)
    one.see({0: 5}, now=140.0)
    assert not one.is_due(699.0, is_finished=False)
    assert one.is_due(700.0, is_finished=False)
    assert one.is_due(150.0, is_finished=True)


def test_evaluations_respect_the_minimum_interval() -> None:
    one = schedule()
    one.note_evaluated({0: 4}, begun_at=10.0)
    one.see({0: 5}, now=11.0)
    assert not one.is_due(14.9, is_finished=False)
    assert one.is_due(15.0, is_finished=False)


def test_a_finished_run_is_evaluated_once_more_when_idle() -> None:
    one = schedule()
    one.note_evaluated({0: 4, 1: 4}, begun_at=0.0)
    one.see({0: 5, 1: 4}, now=10.0)
    one.see({0: 5, 1: 4}, now=12.0)
    assert not one.is_due(12.9, is_finished=True)
    assert one.is_due(13.0, is_finished=True)
    one.note_evaluated({0: 5, 1: 4}, begun_at=13.0)
    assert not one.is_due(100.0, is_finished=True)


def test_buffers_neither_delay_nor_miss_an_evaluation() -> None:
    one = schedule(num_fragments=2)
    one.note_evaluated({0: 4, 1: 4, 2: 0}, begun_at=0.0)
    one.see({0: 5, 1: 5, 2: 0}, now=10.0)
    assert one.is_due(10.0, is_finished=False)
    one.note_evaluated({0: 5, 1: 5, 2: 0}, begun_at=10.0)
    one.see({0: 5, 1: 5, 2: 1}, now=11.0)
    assert one.is_behind
    assert one.is_due(20.0, is_finished=True)


@pytest.mark.parametrize("explicit", [(), ("every_cycles",), ("every_seconds_min",), ("time_fraction_max",)])
def test_a_new_stretch_overrides_only_the_default_limits(explicit):
    one = schedule(time_fraction_max=0.05, explicit=explicit)
    one.note_evaluated({0: 4, 1: 4}, begun_at=0.0, busy_seconds=1.0)
    one.see({0: 4, 1: 4}, now=1.0)
    assert not one.is_due(1.0, is_finished=False, is_new_stretch=True)
    one.see({0: 5, 1: 4}, now=2.0)
    assert one.is_due(2.0, is_finished=False, is_new_stretch=True) == (not explicit)


def test_a_slow_site_validates_at_the_end_of_every_stretch():
    def marks(counts_stretches):
        one = ValidationSchedule()
        one.note_validated(1000.0)
        return [done for done in range(101) if one.see(done / 100, done, done // 10 if counts_stretches else None)]

    assert marks(False) == [25, 50, 75, 100]
    assert marks(True) == sorted({25, 75, *range(10, 101, 10)})
