"""`Learner.epochs` and `Learner.share` divide each epoch's rows, and end on the final weights."""

from collections import Counter
from contextlib import suppress

import pytest
import torch
from integration.learner.test_constraints import exported
from torch.optim import lr_scheduler as lr
from torch.utils.data import WeightedRandomSampler

from isles import Budget, SyncSettings
from isles.proto.errors import ScriptError
from isles.proto.messages import Finish, RaiseBudget
from isles.workers.learner.optimizers.decay_watch import DecayWatch
from support.loop_scripts import Script, are_equal, loader, together
from support.wait import WAIT_SECONDS, until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("no_silence")]


def train(script, data, num_epochs, meet=lambda: None):
    """Return each epoch with its batches, and the model after the last one's."""
    shared, epochs = script.learner.share(data), []
    assert len(shared) == len(data)
    for epoch in script.learner.epochs(num_epochs):
        epochs.append((epoch, []))
        for [rows] in shared:
            meet()
            script.train(rows)
            if script.is_training:
                epochs[-1][1].append(rows.tolist())
        state = script.state()
    return epochs, state


def rows_by_epoch(results):
    return Counter((epoch, row) for epochs, _ in results for epoch, batches in epochs for one in batches for row in one)


@pytest.mark.parametrize(("num_rows", "batch_size"), [(203, 8), (400, 50)])
def test_each_epoch_trains_each_row_once_and_all_end_on_the_final_weights(loop_cluster, num_rows, batch_size):
    scripts = [Script(loop_cluster, name) for name in "abc"]
    results = together(scripts, lambda script, meet: train(script, loader(num_rows, batch_size, shuffle=True), 4, meet))
    counts = rows_by_epoch(results)
    assert set(counts.values()) == {1}
    assert len(counts) == 4 * num_rows
    assert all(2 <= len(batch) <= batch_size for epochs, _ in results for _, own in epochs for batch in own)
    for epochs, _ in results:
        assert [epoch for epoch, _ in epochs] == list(range(epochs[0][0], 4))
    assert are_equal(*(state for _, state in results))
    assert loop_cluster.status().token_unit == "examples"


@pytest.mark.parametrize(
    ("options", "sizes"),
    [({}, [8, 8, 2]), ({"drop_last": True}, [8, 8]), ({"num_workers": 1}, [8, 8, 2])],
    ids=["short batch", "drop_last", "prefetching"],
)
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")  # the loader forks
def test_a_lone_worker_has_the_batches_of_one_machine(loop_cluster, options, sizes):
    epochs, _ = train(Script(loop_cluster), loader(18, **options), 3)
    assert [(epoch, list(map(len, own))) for epoch, own in epochs] == [(epoch, sizes) for epoch in range(3)]


def test_one_batch_of_all_rows_trains(loop_cluster):
    results = together([Script(loop_cluster, name) for name in "ab"], lambda one, _: train(one, loader(20, 64), 10))
    assert set(rows_by_epoch(results).values()) == {1}
    assert are_equal(*(state for _, state in results))


@pytest.mark.parametrize("options", [{}, {"in_order": False}], ids=["divided", "own batches"])
def test_every_worker_runs_every_epoch_although_it_has_batches_in_only_some(loop_cluster, monkeypatch, options):
    monkeypatch.setattr("isles.workers.learner.loop.epoch_pace.LAG_SECONDS_MAX", WAIT_SECONDS)

    def run(script, meet):
        shared, seen = script.learner.share(loader(16, **options)), []
        for epoch in script.learner.epochs(12):
            meet()
            seen.append(epoch)
            for [rows] in shared:
                before = script.state()
                script.train(rows)
                assert are_equal(before, script.state()) != script.is_training
        return seen

    scripts = [Script(loop_cluster, name) for name in "abc"]
    assert together(scripts, run) == [list(range(12))] * 3
    assert options or sum(script.learner.num_steps for script in scripts) == 24
    assert are_equal(*(script.state() for script in scripts))


def test_an_epoch_whose_last_code_was_killed_runs_again_although_its_work_is_merged(loop_cluster, monkeypatch):
    script = Script(loop_cluster, sync=SyncSettings())
    shared = script.learner.share(loader(80))
    with suppress(KeyError):
        for epoch in script.learner.epochs(4):
            for [rows] in shared:
                script.train(rows)
            if epoch == 1:
                until(lambda: script.learner.flush(0.01), "the merge")
                raise KeyError
    decayed = []
    monkeypatch.setattr(DecayWatch, "_count", lambda _, steps, *__: decayed.extend(steps))
    epochs, _ = train(Script(loop_cluster, sync=SyncSettings()), loader(80), 4)
    assert [(epoch, len(own)) for epoch, own in epochs] == [(1, 0), (2, 10), (3, 10)]
    assert len(decayed) == 20  # and not the step that was undone


def test_epochs_without_share_are_refused_before_a_run_begins(loop_cluster):
    with pytest.raises(ScriptError, match=r"Add `loader = learner\.share\(loader\)`"):
        Script(loop_cluster).learner.epochs(9)
    assert not loop_cluster.status().run


def test_a_restart_skips_the_finished_epochs_and_makes_up_for_lost_rows(loop_cluster):
    script = Script(loop_cluster)
    shared = script.learner.share(loader(80))
    with suppress(KeyError):
        for epoch in script.learner.epochs(4):
            for number, [rows] in enumerate(shared):
                script.train(rows)
                if (epoch, number) == (2, 5):
                    raise KeyError
    epochs, state = train(Script(loop_cluster), loader(80), 4)
    assert [epoch for epoch, _ in epochs] == [2, 3]
    assert loop_cluster.status().progress == 1
    late, late_state = train(Script(loop_cluster, "late"), loader(80), 4)
    assert late == [(3, [])]
    assert are_equal(state, late_state)


@pytest.mark.parametrize(
    ("change", "expected"),
    [(Finish(), [0, 1, 3]), (RaiseBudget(budget=Budget(tokens=640)), [0, 1, 1, 1, 2, 2, 3, 3])],
    ids=["finished", "doubled"],
)
def test_a_changed_budget_keeps_the_epochs_in_their_range(loop_cluster, change, expected):
    script, seen = Script(loop_cluster), []
    learner = script.learner
    shared = learner.share(loader(80))
    for epoch in learner.epochs(4):
        seen.append(epoch)
        for number, [rows] in enumerate(shared):
            script.train(rows)
            if (len(seen), number) == (2, 3):
                loop_cluster.ask(change)
                until(lambda: learner.is_finished or learner.record.budget.tokens != 320, "the change")
    assert seen == expected


@pytest.mark.parametrize(
    ("options", "sampler"),
    [({}, WeightedRandomSampler([1] * 10 + [0] * 70, 80)), ({"private_data": True}, range(10))],
    ids=["weighted", "private"],
)
def test_the_batches_are_those_of_the_loaders_sampler(loop_cluster, options, sampler):
    data = loader(80, 5, sampler=sampler)
    epochs, _ = train(Script(loop_cluster, **options), data, 3)
    assert [(epoch, len(own)) for epoch, own in epochs] == [(epoch, len(data)) for epoch in range(3)]
    assert {row for _, own in epochs for batch in own for row in batch} == set(range(10))


def test_a_small_site_with_a_short_batch_keeps_the_shared_counter_at_the_runs_work(loop_cluster):
    script = Script(loop_cluster, private_data=True)
    script.learner.share(loader(10, 8))
    numbers = script.learner.epochs(20).numbers
    assert [numbers.take(1) for _ in range(3)] == [0, 5, 10]


def test_a_look_at_a_batch_and_an_evaluation_take_no_rows(loop_cluster):
    script, trained = Script(loop_cluster), []
    shared = script.learner.share(loader(40))
    assert next(iter(shared))[0].tolist() == list(range(8))
    for _ in script.learner.epochs(2):
        next(iter(shared))
        with torch.no_grad():
            assert len(list(shared)) == 5
        for [rows] in shared:
            script.train(rows)
            trained += rows.tolist()
        assert len(list(shared)) == 5
    assert sorted(trained) == sorted(2 * list(range(40)))


def test_an_epoch_that_is_cut_short_is_refused(loop_cluster):
    script = Script(loop_cluster)
    shared = script.learner.share(loader())

    def run():
        for _ in script.learner.epochs(3):
            for [rows] in shared:
                script.train(rows)
                break

    with pytest.raises(ScriptError, match="Epoch 0 ended before the end of the shared loader"):
        run()


def test_a_break_at_the_last_step_of_an_epoch_leaves_nothing_out_and_one_in_the_last_epoch_ends_the_worker(
    loop_cluster,
):
    script = Script(loop_cluster)
    learner, shared = script.learner, script.learner.share(loader(80))
    with pytest.warns(UserWarning, match="not the final one"):  # noqa: PT031
        for _ in learner.epochs(3):
            for [rows] in shared:
                script.train(rows)
                if learner.step_number >= 20:
                    break
    assert len(script.rates) == 21


SCHEDULES = {
    "each epoch": (lambda one: lr.StepLR(one, 1, 0.5), "after"),
    "each step": (lambda one: lr.OneCycleLR(one, 0.1, epochs=4, steps_per_epoch=5), "step"),
    "fractional epochs": (lambda one: lr.CosineAnnealingWarmRestarts(one, 2), "fraction"),
}


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedulers_unit_follows_from_its_calls_also_for_a_late_worker(loop_cluster, name):
    make, place = SCHEDULES[name]

    def run(script, data, epochs, end=None):
        numbers = []
        for epoch in epochs:
            if epoch == end:
                break
            for index, [rows] in enumerate(data):
                if place == "fraction":
                    script.scheduler.step(epoch + index / len(data))
                script.train(rows)
                numbers += [script.learner.step_number] if hasattr(script, "learner") else []
                if place == "step":
                    script.scheduler.step()
            if place == "after":
                script.scheduler.step()
        return numbers

    alone, first, late = Script(scheduler=make), Script(loop_cluster, "a", make), Script(loop_cluster, "b", make)
    run(alone, loader(38), range(4))
    with pytest.warns(UserWarning, match="not the final one"):
        numbers = run(first, first.learner.share(loader(38)), first.learner.epochs(4), 2)
    first.learner.close()
    numbers += run(late, late.learner.share(loader(38)), late.learner.epochs(4))
    assert numbers == [*range(1, 20), 19, 20]
    assert late.learner.step_number == 20
    assert first.rates == pytest.approx(alone.rates[:10])
    assert late.rates[1:-1] == pytest.approx(alone.rates[11:])


def test_a_save_at_the_last_step_number_has_the_final_weights(loop_cluster):
    script, saved, before_steps = Script(loop_cluster), {}, []
    data = script.learner.share(loader(40))
    for _ in script.learner.epochs(2):
        for [rows] in data:
            before_steps.append(script.learner.step_number)
            script.train(rows)
            count = script.learner.step_number
            if count % 5 == 0:
                saved[count] = script.state()
            if count >= 10:
                break
    assert list(saved) == [5, 10]
    assert max(before_steps) == 9
    assert are_equal(saved[10], script.state())
    assert are_equal(saved[10], exported(loop_cluster, script))


def test_epochs_that_count_from_one_begin_at_step_zero(loop_cluster):
    def run(script, data, epochs):
        for epoch in epochs:
            for index, [rows] in enumerate(data):
                script.scheduler.step(epoch - 1 + index / len(data))
                yield
                script.train(rows)

    make = SCHEDULES["fractional epochs"][0]
    alone, script = Script(scheduler=make), Script(loop_cluster, scheduler=make)
    learner = script.learner
    list(run(alone, loader(40), range(1, 3)))
    numbers = [learner.step_number for _ in run(script, learner.share(loader(40)), learner.epochs(1, 3))]
    assert numbers == list(range(10))
    assert learner.step_number == 10
    assert script.rates == pytest.approx(alone.rates)


def test_a_prepared_loader_keeps_accelerates_accumulation(loop_cluster):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState, GradientState

    script, accelerator = Script(loop_cluster), Accelerator(cpu=True, gradient_accumulation_steps=2)
    try:
        shared, syncs, trained = script.learner.share(accelerator.prepare(loader(40, shuffle=True))), [], []
        for _ in script.learner.epochs(2):
            for [rows] in shared:
                with accelerator.accumulate():
                    script.backward(rows)
                    if accelerator.sync_gradients:
                        script.update()
                    syncs.append(accelerator.sync_gradients)
                trained += rows.tolist()
    finally:
        AcceleratorState._reset_state(reset_partial_state=True)
        GradientState._reset_state()
    assert syncs == 2 * [False, True, False, True, True]
    assert sorted(trained) == sorted(2 * list(range(40)))
    assert script.learner.num_steps == 6


def test_accelerates_steps_at_the_ends_of_epochs_do_not_speed_up_the_step_number(loop_cluster):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState, GradientState

    script, accelerator = Script(loop_cluster), Accelerator(cpu=True, gradient_accumulation_steps=4)
    try:
        shared, numbers = script.learner.share(accelerator.prepare(loader(40))), []
        for _ in script.learner.epochs(3):
            for [rows] in shared:
                with accelerator.accumulate():
                    script.backward(rows)
                    if accelerator.sync_gradients:
                        script.update()
                        numbers.append(script.learner.step_number)
    finally:
        AcceleratorState._reset_state(reset_partial_state=True)
        GradientState._reset_state()
    assert numbers == [1, 2, 3, 4, 5, 5, 6]
    assert script.learner.step_number == 6


def test_a_scheduler_that_only_some_epochs_step_is_refused(loop_cluster):
    script = Script(loop_cluster, scheduler=lambda one: lr.StepLR(one, 1))
    shared = script.learner.share(loader(16))

    def run():
        for epoch in script.learner.epochs(6):
            for [rows] in shared:
                script.train(rows)
            if epoch % 2 == 0:
                script.scheduler.step()

    with pytest.raises(ScriptError, match=r"did not step StepLR in this epoch.*scheduler_steps"):
        run()
    assert len(script.rates) == 4


def test_a_step_for_leftover_gradients_does_not_move_the_final_weights(loop_cluster):
    script = Script(loop_cluster)
    shared = script.learner.share(loader(24))
    for _ in script.learner.epochs(2):
        for number, [rows] in enumerate(shared, 1):
            script.backward(rows)
            if number % 2 == 0:
                script.update()
        final = script.state()
        script.update()
    assert are_equal(final, script.state())
