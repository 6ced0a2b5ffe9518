"""A relay process that is stopped tells its home broker."""

import pytest

pytestmark = pytest.mark.long


def test_a_stopped_relay_has_left(make_region):
    region = make_region()
    operator = region.at_home()
    operator.poll_until(lambda: bool(operator.status().relays), "the relay's first heartbeat")
    assert region.relay.stop() == 0
    operator.poll_until(lambda: operator.status().relays[0].has_left, "its LEAVE")
