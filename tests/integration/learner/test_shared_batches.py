"""`Learner.share` gives each worker some of the batches that the script's own loader would make."""

import threading
from collections import Counter
from contextlib import nullcontext
from itertools import count

import pytest
import torch
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, Subset, TensorDataset

from isles.proto.errors import ScriptError, UsageError
from isles.workers.learner.checks.rate_watch import RateWatch
from isles.workers.learner.loop import batch_reader
from isles.workers.learner.loop.script_loader import ScriptLoader
from support.loop_scripts import Script, are_equal, loader, together
from support.wait import WAIT_SECONDS

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("no_silence"),
    pytest.mark.filterwarnings("ignore:This process .* is multi-threaded"),
]


def rows_of(size):
    return TensorDataset(torch.arange(size))


def count_rows(dataset):
    return len(dataset.tensors[0])


class Files(TensorDataset):
    def __getitem__(self, index):
        if index == 20:
            raise OSError("cut off")
        return super().__getitem__(index)


# Both scripts are threads of this process, so a fork could copy a lock of torch that the other one holds.
PREFETCHING = {"num_workers": 1, "prefetch_factor": 6, "persistent_workers": True, "multiprocessing_context": "spawn"}


@pytest.mark.parametrize("options", [{}, PREFETCHING])
def test_each_batch_is_the_one_at_its_position_in_the_scripts_order(loop_cluster, options):
    def make():
        return DataLoader(rows := rows_of(100), 8, sampler=DistributedSampler(rows, 1, 0, seed=5), **options)

    def run(script, meet):
        shared, seen = script.learner.share(make()), []
        for epoch in script.learner.epochs(3):
            next(iter(shared.script_loader.original))  # which must not reshuffle it for this worker
            shared.sampler.set_epoch(epoch)
            num_batches = 0
            for index, [rows] in script.learner.enumerate(shared):
                meet()
                script.train(rows)
                num_batches += 1
                seen += [(epoch, index, rows.tolist())] * script.is_training
                assert len(shared) == 13
            assert len(shared) == num_batches
        return seen

    own, expected = make(), []
    for epoch in range(3):
        own.sampler.set_epoch(epoch)
        expected += [(epoch, *batch) for batch in enumerate(own.batch_sampler)]
    first, second = together([Script(loop_cluster, name) for name in "ab"], run)
    assert sorted(first + second) == expected


@pytest.mark.parametrize("drop_last", [False, True])
def test_a_mean_over_the_data_set_is_that_of_one_machine(loop_cluster, drop_last):
    def run(script, meet):
        shared = script.learner.share(loader(100, shuffle=True, drop_last=drop_last))
        for _ in script.learner.epochs(3):
            total = 0
            for [rows] in shared:
                meet()
                script.train(rows)
                total += len(rows)
            assert len(shared.dataset) == len(DataLoader(shared.dataset)) == 100
            mean = total / len({"train": shared}["train"].dataset)
            one = 100 / count_rows(shared.dataset)
            assert one == 1
            assert mean == (pytest.approx(0.96, abs=0.041) if drop_last else 1)

    together([Script(loop_cluster, name) for name in "ab"], run)


def test_a_changed_data_set_and_collate_fn_act_at_once(loop_cluster):
    sizes = [40, 160, 160, 16]

    def run(script, meet):
        rows, seen = Subset(range(160), range(40)), []
        shared = script.learner.share(DataLoader(rows, 8))
        for epoch in script.learner.epochs(4):
            rows.indices, shared.collate_fn = range(sizes[epoch]), lambda batch, made=epoch: (made, batch)
            for made, batch in shared:
                meet()
                script.train(batch)
                seen += [(made, row) for row in batch] * script.is_training
        return seen

    first, second = together([Script(loop_cluster, name) for name in "ab"], run)
    counts = Counter(first + second)
    assert set(counts) == {(epoch, row) for epoch, size in enumerate(sizes) for row in range(size)}
    assert {times for (epoch, _), times in counts.items() if epoch < 3} == {1}


def test_a_worker_with_another_batch_size_goes_on_in_the_same_order(loop_cluster):
    first, second, seen = Script(loop_cluster, "a"), Script(loop_cluster, "b"), []
    for script, size in ((first, 8), (second, 4)):
        shared = script.learner.share(loader(80, size, shuffle=True))
        with pytest.warns(UserWarning, match="not the final one") if script is first else nullcontext():
            for _ in script.learner.epochs(1):
                for [rows] in shared:
                    script.train(rows)
                    seen += rows.tolist()
                    if len(seen) == 24:
                        break
    assert sorted(seen) == list(range(80))


@pytest.mark.parametrize("loop", ["steps", "epochs"])
def test_loaders_that_are_shared_together_keep_their_pairs(loop_cluster, loop):
    def run(script, meet):
        learner, seen = script.learner, []
        left, right = (learner.share(loader(80)) for _ in range(2))
        pairs = (pair for _ in count() for pair in zip(left, right, strict=True))
        for _ in learner.steps(21) if loop == "steps" else learner.epochs(2):
            for [one], [other] in [next(pairs)] if loop == "steps" else zip(left, right, strict=True):
                meet()
                script.train(one)
                assert torch.equal(one, other)
                seen += one.tolist() * script.is_training
        return seen

    first, second = together([Script(loop_cluster, name) for name in "ab"], run)
    assert sorted(first + second) == sorted(2 * list(range(80)))


class Counted:
    """A loader of another library, which has only a length."""

    def __len__(self):
        return 10

    def __iter__(self):
        return iter(torch.randperm(80).split(8))


@pytest.mark.parametrize(
    ("batches", "rows_of_batch"),
    [(range(0, 80, 8), lambda start: torch.arange(start, start + 8)), (list(torch.arange(80).split(8)), torch.clone)],
    ids=["range", "list"],
)
def test_each_item_of_a_sequence_goes_to_one_worker(loop_cluster, batches, rows_of_batch):
    def run(script, meet):
        shared, seen = script.learner.share(batches), []
        for epoch in script.learner.epochs(3):
            for index, batch in script.learner.enumerate(shared):
                meet()
                script.train(rows := rows_of_batch(batch))
                assert not script.is_training or torch.equal(rows, rows_of_batch(shared[index]))
                seen += [(epoch, row) for row in rows.tolist()] * script.is_training
        return seen

    first, second = together([Script(loop_cluster, name) for name in "ab"], run)
    assert sorted(first + second) == [(epoch, row) for epoch in range(3) for row in range(80)]


def test_a_loader_that_has_only_a_length_supplies_its_own_batches(loop_cluster):
    script, seen = Script(loop_cluster), []
    shared = script.learner.share(Counted())
    for epoch in script.learner.epochs(2):
        for rows in shared:
            script.train(rows)
            seen += [(epoch, row) for row in rows.tolist()]
    assert sorted(seen) == [(epoch, row) for epoch in range(2) for row in range(80)]


@pytest.mark.parametrize("wrong", [rows_of(8), iter([1]), {"train": [1]}, "train.txt", [loader()], 8])
def test_what_is_no_sequence_of_batches_is_refused(wrong):
    with pytest.raises(UsageError, match=r"learner\.share"):
        ScriptLoader(wrong)


def test_a_pair_of_which_one_is_shared_is_refused(loop_cluster):
    script = Script(loop_cluster)
    shared = script.learner.share(loader(80))
    with pytest.raises(ScriptError, match=r"other one through learner\.share"):
        [script.train(*one) for _ in script.learner.epochs(2) for one, _ in zip(shared, loader(80), strict=True)]


def test_shared_loaders_of_different_lengths_are_refused(loop_cluster):
    learner = Script(loop_cluster).learner
    learner.share(loader(80))
    learner.share(loader(40))
    with pytest.raises(UsageError, match=r"\[5, 10\] batches"):
        learner.epochs(2)


@pytest.mark.parametrize("loop", ["steps", "epochs"])
@pytest.mark.parametrize("iterates_again", [False, True])
def test_a_batch_that_fails_is_passed_over(loop_cluster, loop, iterates_again):
    script, seen = Script(loop_cluster), []
    shared = script.learner.share(DataLoader(Files(torch.arange(40)), 8))
    batches = iter(shared)
    for _ in script.learner.steps(6) if loop == "steps" else script.learner.epochs(1):
        for _ in range(1 if loop == "steps" else 6):
            try:
                if (batch := next(batches, None)) is not None and script.is_training:
                    script.train(batch[0])
                    seen.append(int(batch[0][0]))
            except OSError:
                batches = iter(shared) if iterates_again else batches
    assert seen == [0, 8, 24, 32]


def test_a_loop_over_the_length_trains_alone_and_ends_on_the_final_weights(loop_cluster):
    script = Script(loop_cluster)
    shared = script.learner.share(loader(40))
    for _ in script.learner.epochs(2):
        batches = iter(shared)
        for _ in range(len(shared)):
            script.train(*next(batches))
        saved = script.state()
    assert script.learner.num_steps == 10
    assert are_equal(saved, script.state())
    with pytest.raises(UsageError, match="for batch in loader"):
        next(batches)


def test_no_gradient_is_left_over_at_the_end_of_a_workers_epoch(loop_cluster):
    def run(script, meet):
        shared, sizes = script.learner.share(loader(22 * 8)), []
        for _ in script.learner.epochs(8):
            held = 0
            for index, [rows] in enumerate(shared, 1):
                meet()
                script.backward(rows)
                held += script.is_training
                if index % 4 == 0 or index == len(shared):
                    script.update()
                    sizes, held = [*sizes, held], 0
        return sizes

    first, second = together([Script(loop_cluster, name) for name in "ab"], run)
    assert sum(first + second) == 8 * 22


def test_a_schedulers_argument_counts_the_other_workers_batches(loop_cluster):
    pace = threading.Barrier(2)

    def run(script, _):
        shared, seen = script.learner.share(loader(400)), []
        for epoch in script.learner.epochs(2):
            for index, [rows] in enumerate(shared):
                if len(seen) < 8:
                    pace.wait(WAIT_SECONDS)
                script.scheduler.step(epoch * len(shared) + index)
                seen += [(script.scheduler.last_epoch, epoch * 50 + int(rows[0]) // 8)] * script.is_training
                script.train(rows)
        return seen[1:]

    scripts = [Script(loop_cluster, name, lambda one: LambdaLR(one, lambda step: 1 - step / 100)) for name in "ab"]
    first, second = together(scripts, run)
    assert all(argument == step for argument, step in first + second)


def test_several_batches_in_a_step_are_those_of_one_machine(loop_cluster):
    script, seen = Script(loop_cluster), {}
    shared = script.learner.share(loader(400, 4))
    batches, steps = (batch for _ in count() for batch in shared), script.learner.steps(20)
    for step in steps:
        seen[step] = [int(next(batches)[0][0]) // 4 for _ in range(3)]
        script.train()
    assert all(seen[step] == [3 * step, 3 * step + 1, 3 * step + 2] for step in range(19))


def test_in_steps_the_samplers_get_the_runs_epoch(loop_cluster):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState, GradientState

    class Rows(TensorDataset):
        def set_epoch(self, epoch):
            self.tensors = (self.tensors[0], torch.full((40,), epoch))

    script = Script(loop_cluster)
    try:
        shared = script.learner.share(Accelerator(cpu=True).prepare(DataLoader(Rows(torch.arange(40)), 8)))
        batches = (batch for _ in count() for batch in shared)
        seen = [int(next(batches)[1][0]) for _ in script.learner.steps(16) if script.train() is not None]
    finally:
        AcceleratorState._reset_state(reset_partial_state=True)
        GradientState._reset_state()
    assert seen[:-1] == [step // 5 for step in range(15)]


@pytest.mark.parametrize("kind", ["in parts", "own generator", "no batch size"])
def test_workers_agree_on_a_random_order_that_changes_with_the_epoch(loop_cluster, monkeypatch, kind):
    if kind == "in parts":
        monkeypatch.setattr(batch_reader, "LISTED_ROWS_MAX", 1)
        monkeypatch.setattr(batch_reader, "PART_BATCHES", 3)

    def make():
        if kind == "no batch size":
            return DataLoader(rows_of(80), None, sampler=BatchSampler(RandomSampler(range(80)), 8, False))
        return loader(80, shuffle=True, generator=torch.Generator() if kind == "own generator" else None)

    seen = []
    for name in "ab":
        script = Script(loop_cluster, name)
        shared = script.learner.share(make())
        with pytest.warns(UserWarning, match="not the final one") if name == "a" else nullcontext():
            for _ in script.learner.epochs(2):
                for [rows] in shared:
                    script.train(rows)
                    seen += rows.tolist()
                    if len(seen) == 120:
                        break
    assert sorted(seen[:80]) == sorted(seen[80:]) == list(range(80))
    assert seen[:80] != seen[80:]


def test_a_rate_by_the_workers_own_index_is_refused_at_the_first_batch(loop_cluster):
    def train(batches):
        for index, [rows] in enumerate(batches):
            script.optimizer.param_groups[0]["lr"] = index / 1000
            script.train(rows)

    script = Script(loop_cluster)
    shared = script.learner.share(loader())
    with pytest.raises(ScriptError, match=r"learner\.enumerate"):
        [train(shared) for _ in script.learner.epochs(2)]
    assert not script.rates


def test_a_warm_up_by_the_workers_own_index_is_refused_in_the_first_epoch():
    script = Script()
    watch = RateWatch(script.optimizer, lambda: False)
    watch.has_divided_epochs = True

    def run():
        for index, number in enumerate(one for one in range(32) if one % 8 < 4):
            script.rate = 0.01 * index / 1000
            watch.end_step(number)

    with pytest.raises(ScriptError, match=r"learner\.enumerate"):
        run()
