"""A repeatedly rejected learner stops with the reason, and can rejoin after its release."""

from typing import Any

import pytest

from isles.proto.errors import QuarantinedError
from isles.proto.messages import Pardon

pytestmark = pytest.mark.long

REASON = "too odd for this test"


def test_quarantined_learner_is_refused_until_released(cluster: Any) -> None:
    def reject_all() -> bool:
        """Reject all pending work. Always return False, so that only the quarantine ends training."""
        if cluster.status().num_pending.get(0):
            cluster.reject_pending(0, REASON)
        return False

    with pytest.raises(QuarantinedError) as caught, cluster.make() as toy:
        toy.train_until(reject_all)
    text = str(caught.value)
    assert caught.value.exit_code == 9
    assert "Too many consecutive contributions of worker us-0 were rejected" in text
    assert REASON in text
    assert "isles unquarantine us-0" in text
    assert "\n" not in text
    with pytest.raises(QuarantinedError, match="isles unquarantine us-0"), cluster.make():
        pytest.fail("the worker must be refused")
    cluster.ask(Pardon(learner="us-0"))
    cluster.start_outer()
    with cluster.make() as toy:
        toy.train_to(2)
    assert cluster.status().totals.rejected == 3
