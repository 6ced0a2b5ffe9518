"""The summary of a run whose sites have privacy budgets."""

import pytest

from isles.ops.follow.report import print_summary
from isles.ops.follow.summary import Summary
from isles.ops.monitor.view import SiteView
from isles.ops.run_dir import RunFolder
from isles.proto.run.record import Budget


@pytest.mark.parametrize("is_spent", [False, True])
def test_more_tokens_are_suggested_only_while_a_site_can_train(tmp_path, capsys, is_spent):
    sites = (SiteView("north", epsilon=1.0, delta=1e-5, is_privacy_spent=is_spent),)
    print_summary(RunFolder(tmp_path), Summary(status="finished", task="", sites=sites), Budget(tokens=1000))
    assert ("train longer" in capsys.readouterr().out) != is_spent
