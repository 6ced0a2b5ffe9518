"""When the active broker gives up its lease."""

from unittest.mock import Mock

import pytest

from isles.brokers.lease_keeper import STALLED_LEASES, LeaseKeeper
from isles.brokers.store.errors import StoreFencedError, StoreUnavailableError
from isles.proto.runtime.clock import ManualClock


def test_failed_renewals_are_tolerated_until_the_lease_runs_out():
    clock = ManualClock()
    lease = LeaseKeeper(1, Mock(side_effect=StoreUnavailableError("No route.")), 5, clock)
    clock.advance(4)
    lease.renew()
    lease.check()
    clock.advance(1)
    with pytest.raises(StoreUnavailableError, match=r"within 5 s\. No route"):
        lease.check()


def test_fencing_ends_the_lease_at_once():
    lease = LeaseKeeper(1, Mock(side_effect=StoreFencedError("Taken.")), 5, ManualClock())
    lease.renew()
    with pytest.raises(StoreFencedError):
        lease.check()


def test_a_renewal_counts_from_its_start():
    clock = ManualClock()
    lease = LeaseKeeper(1, lambda: clock.advance(6), 5, clock)
    lease.renew()
    assert not lease.is_held


@pytest.mark.parametrize(("busy_seconds", "is_held"), [(5 * STALLED_LEASES, True), (5 * STALLED_LEASES + 6, False)])
def test_a_busy_loop_keeps_the_lease_and_a_hung_one_loses_it(busy_seconds, is_held):
    clock = ManualClock()
    lease = LeaseKeeper(1, lambda: None, 5, clock)
    for _ in range(busy_seconds):
        clock.advance(1)
        lease.renew()
    assert lease.is_held == is_held
