"""When a learner counts as staying NaN, and which data it has wasted."""

from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.sync.non_finite import NonFiniteWatch


def test_one_bad_batch_in_many_fragments_is_one_failure():
    watch = NonFiniteWatch()
    for num_steps in range(10, 400, 20):
        watch.count_failed_delta(9, num_steps)
    assert not watch.is_failing


def test_a_finite_delta_ends_the_failures():
    watch = NonFiniteWatch()
    for step in range(0, 2000, 50):
        watch.count_failed_delta(step, step)
        assert not watch.must_stop
        if step % 200 == 0:
            watch.count_finite_delta()
    assert watch.is_failing


def test_steps_without_tokens_are_no_fault_in_themselves():
    watch = NonFiniteWatch()
    for step in range(200):
        watch.count_step(StepReport(0, cursor={0: step + 1}), {0: step}, {0: 0})
    assert (watch.is_failing, watch.must_stop, watch.untrained) == (False, False, {})


def test_wasted_data_excludes_good_steps_and_the_reading_of_others():
    watch = NonFiniteWatch()
    watch.count_step(StepReport(4, cursor={0: 4}), {}, {0: 0})
    watch.count_step(StepReport(0, cursor={0: 6, 1: 10}), {0: 4}, {0: 0, 1: 8})
    watch.count_step(StepReport(0, cursor={0: 8, 1: 22}), {0: 6}, {0: 0, 1: 20})
    watch.has_bad_metrics = True
    assert watch.untrained == {0: (4, 8), 1: (20, 22)}
