"""A learner whose work is rejected again and again: it ends, says why, and comes back when it may."""

from __future__ import annotations

from typing import Any

import pytest

from isles.proto.errors import QuarantinedError
from isles.proto.messages import Pardon

REASON = "too odd for this test"


def test_a_learner_that_is_quarantined_ends_with_one_sentence_until_it_is_pardoned(cluster: Any) -> None:
    def judge() -> bool:
        """Rejects whatever there is; there is never enough: the broker ends it."""
        if cluster.status().num_pending.get(0):
            cluster.reject_pending(0, REASON)
        return False

    with pytest.raises(QuarantinedError) as caught, cluster.make() as toy:
        toy.train_until(judge)
    text = str(caught.value)
    assert caught.value.exit_code == 9
    assert "Too many consecutive contributions of learner us-0 were rejected" in text
    assert REASON in text
    assert "isles unquarantine us-0" in text
    assert "\n" not in text
    with pytest.raises(QuarantinedError, match="isles unquarantine us-0"), cluster.make():
        pytest.fail("it is not let in")
    cluster.ask(Pardon(learner="us-0"))
    cluster.start_outer()
    with cluster.make() as toy:
        toy.train_to(2)
    assert cluster.status().totals.rejected == 3
