"""`Learner.steps` gives a script the run's step numbers, and a last pass on the final weights."""

import math
import threading
from contextlib import suppress
from itertools import count

import pytest
import torch
from torch.optim import lr_scheduler
from torch.optim import lr_scheduler as lr
from torch.utils.data import DataLoader

from isles import Budget, Learner
from isles.proto.errors import ScriptError, UsageError
from isles.proto.messages import Finish, LowerBudget, RaiseBudget
from isles.proto.observability.logs import ListLogger
from isles.workers.learner.rates.called_schedulers import CalledScheduler, Place
from support.loop_scripts import Script, are_equal, loader, together
from support.wait import WAIT_SECONDS, until

pytestmark = pytest.mark.long


def leave_at(script, steps, end):
    """Train until a number, and return the numbers. The run is then unfinished."""
    seen = []
    with pytest.warns(UserWarning, match="not the final one"):  # noqa: PT031
        for step in script.learner.steps(steps):
            script.train()
            seen.append(step)
            if step == end:
                break
    script.learner.close()
    return seen


def test_each_number_goes_to_one_worker_and_the_last_to_all_with_the_final_weights(loop_cluster):
    def run(script, meet):
        seen = []
        for step in script.learner.steps(300):
            meet()
            before = script.state()
            script.learner.report(loss=script.train())
            seen.append(step)
        return seen, before, script.state()

    results = together([Script(loop_cluster, name) for name in "abc"], run)
    assert sorted(step for seen, *_ in results for step in seen[:-1]) == list(range(299))
    assert all(seen[-1] == 299 and len(seen) > 1 for seen, *_ in results)
    assert are_equal(*(state for _, *states in results for state in states))
    status = loop_cluster.status()
    assert (status.progress, status.token_unit) == (1, "steps")


def test_accumulation_by_the_step_number_stays_whole_on_every_worker(loop_cluster):
    def run(script, meet):
        sizes = [0]
        for step in script.learner.steps(640):
            meet()
            script.backward()
            sizes[-1] += 1
            if (step + 1) % 8 == 0:
                script.update()
                sizes.append(0)
        return sizes[:-2], script.learner.num_steps

    results = together([Script(loop_cluster, name) for name in "ab"], run)
    sizes = [size for own, _ in results for size in own]
    assert sizes.count(8) >= 0.75 * len(sizes) > 50
    assert all(0 < num_steps <= len(own) + 4 for own, num_steps in results)


def test_after_a_break_another_worker_goes_on_with_the_next_number(loop_cluster):
    first, script = leave_at(Script(loop_cluster, "a"), 100, 41), Script(loop_cluster, "b")
    steps = script.learner.steps(100)
    assert len(steps) == 100
    assert first + [step for step in steps if script.train() is not None] == list(range(100))
    assert script.learner.step_number == 100


@pytest.mark.filterwarnings("ignore:.*not the final one")
def test_a_break_names_the_call_that_ends_the_run(loop_cluster):
    script = Script(loop_cluster, log=(log := ListLogger()))
    for _ in script.learner.steps(100):
        script.train()
        break
    assert ["learner.finish()" in fields["text"] for _, event, fields in log.records if event == "loop.left"] == [True]


def test_two_schedulers_keep_their_product_when_the_numbers_go_back():
    script = Script(scheduler=lambda one: [lr_scheduler.ExponentialLR(one, 0.98), lr_scheduler.MultiStepLR(one, [15])])
    targets = {}
    schedulers = [CalledScheduler(one, targets) for one in script.scheduler]
    for step, unit in ((0, "first"), (20, "first"), (10, "raised"), (16, "raised")):
        for one in schedulers:
            one.move_to(Place(step, 0, unit=unit))
            one.end_step()
        assert script.rate == pytest.approx(0.01 * 0.98**step * (0.1 if step >= 15 else 1))


def test_an_exception_submits_nothing_and_ends_no_run(loop_cluster, monkeypatch):
    script, drains = Script(loop_cluster), []
    monkeypatch.setattr(script.learner.engine, "drain", drains.append)

    def crash():
        for _ in (step for step in script.learner.steps(100)):  # a wrapper, as tqdm is one
            script.train()
            raise KeyError

    with pytest.raises(KeyError):
        crash()
    assert not drains
    assert script.learner.engine.session.has_left


def test_lost_numbers_are_made_up_for(loop_cluster):
    script = Script(loop_cluster, "a")
    with suppress(KeyError):
        for step in script.learner.steps(60):
            script.train()
            if step == 30:
                raise KeyError
    again = Script(loop_cluster, "a")
    seen = [step for step in again.learner.steps(60) if again.train() is not None]
    assert seen[-1] == 59
    assert seen.count(59) == 1
    assert loop_cluster.status().progress == 1


def test_a_single_lost_number_is_made_up_for(loop_cluster):
    first, script = Script(loop_cluster, "a"), Script(loop_cluster, "b")
    with pytest.warns(UserWarning, match="not the final one"):  # noqa: PT031
        for step in first.learner.steps(40):
            if step == 20:
                break
            first.train()
    assert [step for step in script.learner.steps(40) if script.train() is not None] == [*range(21, 39), 38, 39]


def test_a_deterministic_run_goes_on_from_its_work_after_a_crash(loop_cluster):
    sync = loop_cluster.sync.model_copy(update={"is_deterministic": True})
    script = Script(loop_cluster, sync=sync)
    with suppress(KeyError):
        for step in script.learner.steps(60):
            script.train()
            if step == 30:
                raise KeyError
    again = Script(loop_cluster, sync=sync)
    seen = [step for step in again.learner.steps(60) if again.train() is not None]
    assert seen[0] <= 30
    assert seen[:-1] == sorted(seen[:-1])


def test_an_outage_neither_stops_the_numbers_nor_leaves_them_behind(loop_cluster):
    script, seen = Script(loop_cluster), []
    for step in script.learner.steps(400):
        script.train()
        seen.append(step)
        if step == 100:
            loop_cluster.kill_broker()
        elif step == 140:
            loop_cluster.start_broker()
    assert seen[:141] == list(range(141))
    assert seen == list(range(400))


def test_an_outage_of_several_workers_skips_no_number(loop_cluster):
    pace, kill, start = (
        threading.Barrier(2, act) for act in (None, loop_cluster.kill_broker, loop_cluster.start_broker)
    )

    def run(script, meet):
        seen, num_alone = [], 0
        for step in script.learner.steps(1000):
            meet()
            script.train()
            seen.append(step)
            num_alone += not script.learner.engine.view.is_connected
            if len(seen) <= 40:
                pace.wait(WAIT_SECONDS)
            if len(seen) == 40:
                kill.wait(WAIT_SECONDS)
            if num_alone == 10:
                num_alone += 1
                start.wait(WAIT_SECONDS)
        return seen[:-1]

    first, second = together([Script(loop_cluster, name) for name in "ab"], run)
    assert sorted(first + second) == list(range(999))


def test_a_range_beyond_any_budget_is_refused():
    model = Script()
    with pytest.raises(ScriptError, match="too long for a run's budget"):
        Learner(model.model, model.optimizer, connect=lambda: None).steps(2**62)


@pytest.mark.parametrize(
    ("change", "num_passes"),
    [(RaiseBudget(budget=Budget(tokens=400)), 400), (LowerBudget(cooldown=0.1), 150), (Finish(), 150)],
    ids=["raised", "cooldown", "finished"],
)
def test_a_changed_budget_keeps_the_numbers_in_their_range_and_gives_a_last_pass(loop_cluster, change, num_passes):
    script, seen = Script(loop_cluster), []
    for step in script.learner.steps(200):
        script.train()
        seen.append(step)
        if len(seen) == 50:
            loop_cluster.ask(change)
            learner = script.learner
            until(lambda: learner.is_finished or learner.record.budget.tokens != 200, "the change")  # noqa: B023
    assert (min(seen), max(seen[:-1]) < 199, seen[-1]) == (0, True, 199)
    assert len(seen) >= num_passes - 2 if num_passes > 200 else len(seen) < num_passes


def test_a_longer_script_needs_the_raised_budget_and_then_goes_on(loop_cluster):
    script = Script(loop_cluster)
    for _ in script.learner.steps(20):
        script.train()
    script.learner.close()
    with pytest.raises(ScriptError, match=r"learner.steps\(40\), but run main began with 20 steps.*--tokens 40"):
        Script(loop_cluster).learner.steps(40)
    loop_cluster.ask(RaiseBudget(budget=Budget(tokens=40)))
    script = Script(loop_cluster)
    assert [step for step in script.learner.steps(40) if script.train() is not None] == list(range(20, 40))


def test_a_finished_run_gives_only_the_last_pass_and_can_be_validated(loop_cluster):
    scripts = [Script(loop_cluster, name) for name in "ab"]
    seen = [[step for step in one.learner.steps(5, 15) if one.train() is not None] for one in scripts]
    assert seen == [list(range(5, 15)), [14]]
    assert are_equal(*(one.state() for one in scripts))
    with scripts[0].learner.validation() as metrics:
        metrics["loss"] = 0.25
    assert loop_cluster.status().best.loss == 0.25


def test_the_best_loss_is_that_of_all_workers(loop_cluster):
    first, second = (Script(loop_cluster, name).learner for name in "ab")
    for learner in (first, second):
        learner.steps(10)
    assert first.best_loss == math.inf
    for learner, loss in ((first, 0.25), (second, 0.5)):
        with learner.validation() as metrics:
            metrics["loss"] = loss
        until(lambda: second.best_loss == first.best_loss == 0.25, "the best loss")


def test_a_budget_that_contradicts_the_script_starts_no_run(loop_cluster):
    with pytest.raises(ScriptError, match=r"1000 tokens contradicts learner.steps\(20\)"):
        Script(loop_cluster, budget=Budget(tokens=1000)).learner.steps(20)
    assert not loop_cluster.status().run


@pytest.mark.parametrize("num_eager_steps", [0, 3])
def test_updates_that_no_hook_sees_count_as_steps_and_end_on_the_final_weights(loop_cluster, num_eager_steps):
    script = Script(loop_cluster)
    for step in script.learner.steps(80):
        before = script.state()
        script.backward()
        if step < num_eager_steps:
            script.update()
            continue
        for one in script.model.parameters():
            one.data.sub_(one.grad, alpha=0.01)
        script.optimizer.zero_grad()
    assert are_equal(script.state(), before)
    assert torch.equal(before["0.weight"], loop_cluster.parameters(script.learner.record).tensors()["0.weight"])


def test_a_loop_that_steps_another_optimizer_is_refused(loop_cluster):
    script = Script(loop_cluster)
    script.optimizer = torch.optim.SGD(script.model.parameters(), 0.01)
    with pytest.raises(ScriptError, match="does not step the optimizer"):
        [script.train() for _ in script.learner.steps(80)]


def test_misuse_is_refused(loop_cluster):
    script = Script(loop_cluster)
    steps = script.learner.steps(20)
    with pytest.raises(UsageError, match="already started"):
        script.learner.steps(20)
    numbers = iter(steps)
    next(numbers)
    with pytest.raises(UsageError, match="only once"):
        iter(steps)
    with pytest.raises(ScriptError, match=r"Remove the call of learner\.step"):
        script.learner.step(1)
    script.learner.close()


SCHEDULES = {
    "cosine": lambda one: lr.CosineAnnealingLR(one, 24),
    "one cycle": lambda one: lr.OneCycleLR(one, 0.1, 24),
    "warm-up from 0": lambda one: lr.LambdaLR(one, lambda step: min(1, step / 4)),
}


@pytest.mark.parametrize("accumulation", [1, 3])
@pytest.mark.parametrize("name", SCHEDULES)
@pytest.mark.in_ci("cosine-1", "one cycle-3", "warm-up from 0-1")
def test_a_scheduler_needs_no_length_also_for_a_late_worker(loop_cluster, name, accumulation):
    def run(script, steps, end=None):
        for step in steps:
            script.backward()
            if (step + 1) % accumulation == 0:
                script.update()
                script.scheduler.step()
                if len(script.rates) == end:
                    break
        return script.rates

    total = 24 * accumulation
    alone = run(Script(scheduler=SCHEDULES[name]), range(total))
    first, late = (Script(loop_cluster, worker, SCHEDULES[name]) for worker in "ab")
    with pytest.warns(UserWarning, match="not the final one"):
        assert run(first, first.learner.steps(total), 10) == pytest.approx(alone[:10])
    first.learner.close()
    rates = run(late, late.learner.steps(total))
    assert rates[0] in [pytest.approx(rate) for rate in (alone[0], *alone[4:12])], "a recent rate, unless its own is 0"
    assert rates[0] != alone[0] or not alone[0]
    assert rates[1:] == pytest.approx(alone[11:])


def test_a_scheduler_that_only_some_numbers_step_is_refused(loop_cluster):
    script = Script(loop_cluster, scheduler=lambda one: lr.StepLR(one, 1))

    def run():
        for step in script.learner.steps(100):
            script.train()
            if step % 10 == 9:
                script.scheduler.step()

    with pytest.raises(ScriptError, match=r"steps StepLR in only some steps.*scheduler_steps"):
        run()


def test_a_late_worker_takes_over_a_rate_that_was_lowered_once(loop_cluster):
    first = Script(loop_cluster, "a")
    first.optimizer.register_step_post_hook(lambda *_: len(first.rates) == 5 and setattr(first, "rate", 0.001))
    leave_at(first, 100, 40)
    late = Script(loop_cluster, "b")
    for _ in late.learner.steps(100):
        late.train()
    assert late.rates == pytest.approx([0.001] * 59)


def test_a_shared_loader_gives_each_row_once_in_full_batches(loop_cluster):
    def run(script, meet):
        shared, seen = script.learner.share(loader(400)), []
        batches = (batch for _ in count() for batch in shared)
        for _ in script.learner.steps(31):
            meet()
            [rows] = next(batches)
            script.train(rows)
            seen.append(rows.tolist())
        return seen[:-1]

    batches = [batch for own in together([Script(loop_cluster, name) for name in "ab"], run) for batch in own]
    assert len({row for batch in batches for row in batch}) == 8 * len(batches) == 240


def test_a_stream_is_divided_by_its_files(loop_cluster):
    import datasets

    def run(script, meet):
        stream = datasets.Dataset.from_dict({"row": range(400)}).to_iterable_dataset(num_shards=20)
        batches, seen = iter(script.learner.share(DataLoader(stream, 8))), []
        for _ in script.learner.steps(21):
            meet()
            rows = next(batches)["row"]
            script.train(rows)
            seen.append(rows)
        return torch.cat(seen[:-1]).tolist()

    rows = [row for own in together([Script(loop_cluster, name) for name in "ab"], run) for row in own]
    assert len(set(rows)) == len(rows) == 160
