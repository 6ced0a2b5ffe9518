"""The setting `sync.min_rounds` in new, stored and changed runs."""

import pytest
from unit.proto.run.test_automatic_settings import TOKENS, create

from isles.ops.admin.reconfigure import changed, differences
from isles.proto.errors import ConfigError
from isles.proto.run.record import Budget, RunRecord


def test_it_is_kept_where_a_released_process_ignores_it():
    record = create(min_rounds=5)
    assert (create().min_rounds, record.min_rounds, record.sync.digest) == ("auto", 5, create().sync.digest)
    assert "min_rounds" not in record.model_dump()["sync"]
    assert record.first_difference({"sync.min_rounds": 5}) is None
    assert "5 in this run" in record.first_difference({"sync.min_rounds": 0})


def test_a_stored_run_waits_only_once_it_is_given():
    stored = RunRecord.model_validate(create().model_dump(exclude={"min_rounds"}))
    assert changed(stored, stored.sync, Budget(tokens=2000)).min_rounds == 0
    new = changed(stored, stored.sync.model_copy(update={"min_rounds": 20}), TOKENS, ["min_rounds"])
    assert differences(stored, new) == {"sync.min_rounds": [0, 20]}
    assert changed(new, new.sync, Budget(tokens=2000)).min_rounds == 20


@pytest.mark.parametrize("settings", [{"interval_steps": 9}, {"bandwidth_mbit": 20}, {"budget": Budget(rounds=8)}])
def test_a_value_without_effect_is_refused(settings):
    assert create(min_rounds=0, **settings).min_rounds == 0
    with pytest.raises(ConfigError, match=r"sync\.min_rounds = 5 needs an automatic interval"):
        create(min_rounds=5, **settings)
