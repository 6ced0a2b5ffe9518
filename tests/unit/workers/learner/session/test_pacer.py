"""A learner keeps to its pace, and stops waiting when there is no reason left."""

from unittest.mock import Mock

import pytest

from isles.proto.messages import Pace
from isles.proto.runtime.clock import ManualClock
from isles.workers.learner.session.pacer import Pacer

PACE = Pace(step_seconds=2.0, site="south")


def test_steps_last_the_pace_on_average_and_the_setting_is_named_once():
    clock, log = ManualClock(), Mock()
    pacer = Pacer(lambda: PACE, lambda: False, clock, log, clock.advance)
    for seconds in (0.5, 3.0, 0.5, 0.25):
        clock.advance(seconds)
        pacer.wait(seconds)
    assert clock.now() == 8
    log.info.assert_called_once()
    assert "--max-site-slowdown 1" in log.info.call_args.kwargs["text"]


@pytest.mark.parametrize(("pace_ends_at", "stop_at"), [(0.5, 9), (9, 0.5)])
def test_a_wait_ends_with_the_pace_or_a_stop_request(pace_ends_at, stop_at):
    clock = ManualClock()
    pacer = Pacer(
        lambda: PACE if clock.now() < pace_ends_at else None,
        lambda: clock.now() >= stop_at,
        clock,
        Mock(),
        clock.advance,
    )
    pacer.wait(0.1)
    assert (clock.now(), pacer.step_seconds) == (0.5, 0)
