"""Workers that leave `steps` or `epochs` with `break`."""

import threading

import pytest

from isles.proto.errors import ScriptError
from isles.workers.learner.checks.check import Check
from isles.workers.learner.comm import run_end
from support.loop_scripts import Script, are_equal, loader, together
from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.long


def over_steps(script, meet):
    for step in script.learner.steps(400):
        meet()
        script.train()
        if step >= 150:
            break


def over_epochs(script, meet):
    shared = script.learner.share(loader(400, 2))
    for _ in script.learner.epochs(1):
        meet()
        for [rows] in shared:
            script.train(rows)
            if script.learner.step_number >= 150:
                break


@pytest.mark.filterwarnings("error:.*not the final one")
@pytest.mark.parametrize("run", [over_steps, over_epochs])
def test_a_limit_on_the_runs_steps_leaves_all_workers_with_the_runs_model(loop_cluster, run):
    together(scripts := [Script(loop_cluster, name) for name in "abc"], run)
    exported = loop_cluster.parameters(scripts[0].learner.record).tensors()
    assert are_equal(*(one.state() for one in scripts), exported)
    assert 150 <= loop_cluster.status().totals.tokens_merged / (2 if run is over_epochs else 1) <= 160


@pytest.mark.parametrize("peer", ["trains on", "hangs"])
def test_a_worker_that_breaks_alone_leaves_without_the_others(loop_cluster, monkeypatch, peer):
    has_left = threading.Event()
    if peer == "hangs":
        monkeypatch.setattr(run_end, "BREAK_SECONDS_MAX", 0.5)

    def run(script, meet):
        for step in script.learner.steps(10**3):
            meet()
            script.train()
            if script.learner.name == "a":
                break
            if step >= (0 if peer == "hangs" else 200):
                assert has_left.wait(WAIT_SECONDS)
                script.learner.finish()
        has_left.set()
        return step

    with pytest.warns(UserWarning, match="Worker a left .* not the final one"):
        assert together([Script(loop_cluster, name) for name in "ab"], run)[1] == 999


def test_a_refusal_at_a_break_reaches_the_script(loop_cluster):
    class Refusal(Check):
        def after_step(self, step):
            raise ScriptError("refused")

    script, reached = Script(loop_cluster), []

    def run():
        for _ in script.learner.steps(100):
            script.train()
            script.learner.engine.options.checks.add(Refusal())
            break
        reached.append("the save")

    with pytest.raises(ScriptError, match="refused"):
        run()
    assert not reached
