"""The loaders of Accelerate, Lightning Fabric and datasets work in a run as they do alone."""

import os
from itertools import islice
from pathlib import Path

import accelerate
import datasets
import pytest
import torch
from accelerate import Accelerator, skip_first_batches
from accelerate.state import AcceleratorState, GradientState
from lightning.fabric import Fabric
from torch.utils.data import DataLoader, DistributedSampler

from isles.proto.errors import UsageError
from isles.workers.learner.data.stream_files import DividedStream
from isles.workers.learner.data.stream_processes import StreamProcesses
from support.loop_scripts import Script, loader, together
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")]


@pytest.fixture
def accelerator():
    yield Accelerator(cpu=True)
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


class Batch:
    """Notes whether it was sent to a device."""

    def __init__(self, rows):
        self.rows, self.is_sent = rows, False

    def to(self, *_, **__):
        self.is_sent = True
        return self


@pytest.mark.parametrize("is_shared_first", [False, True])
def test_fabric_gives_each_epoch_the_order_that_it_has_alone(loop_cluster, is_shared_first):
    def make():
        return DataLoader(range(40), 8, sampler=DistributedSampler(range(40), 1, 0))

    script, setup = Script(loop_cluster), lambda one: Fabric(accelerator="cpu").setup_dataloaders(one)
    shared = setup(script.learner.share(make())) if is_shared_first else script.learner.share(setup(make()))
    seen = [rows.tolist() for _ in script.learner.epochs(3) for rows in shared if script.train(rows)]
    alone = setup(make())
    assert seen == [rows.tolist() for _ in range(3) for rows in alone]


def test_accelerate_prepares_a_loader_that_is_already_shared(loop_cluster, accelerator):
    script = Script(loop_cluster)
    data = DataLoader(range(40), 8, collate_fn=Batch)
    _, prepared, other = accelerator.prepare(script.model, script.learner.share(data), loader())
    seen = [batch for _ in script.learner.epochs(2) for batch in prepared if script.train(batch.rows)]
    assert [batch.is_sent for batch in seen] == [True] * 10
    assert script.learner.num_steps == 10
    assert hasattr(other, "base_dataloader")
    with pytest.raises(UsageError, match="prepare got a shared loader after"):
        accelerator.prepare(prepared)


def test_accelerate_resumes_within_an_epoch_where_the_run_is(loop_cluster, accelerator):
    first, second, seen = Script(loop_cluster, "a"), Script(loop_cluster, "b"), []
    shared = first.learner.share(accelerator.prepare(loader(80, shuffle=True)))
    with pytest.warns(UserWarning, match="not the final one"):  # noqa: PT031
        for _ in first.learner.epochs(1):
            for [rows] in islice(shared, 4):
                first.train(rows)
                seen += rows.tolist()
    shared = second.learner.share(accelerator.prepare(loader(80, shuffle=True)))
    for _ in second.learner.epochs(1):
        for [rows] in accelerator.skip_first_batches(shared, 4):
            second.train(rows)
            seen += rows.tolist()
    assert sorted(seen) == list(range(80))
    assert skip_first_batches(shared, 4) is accelerate.skip_first_batches(shared, 4) is shared
    assert len(skip_first_batches(loader(80), 4)) == 6


def test_the_guides_recipe_gives_each_batch_of_token_shards_to_one_worker(loop_cluster):
    guide = (Path(__file__).parents[3] / "docs/guides/training-loop.md").read_text()
    names = {"shards": torch.arange(400).split(100), "BATCHES_PER_SHARD": 12, "B": 2, "T": 4}
    exec(guide.partition("### Token shards")[2].split("```")[1].removeprefix("python"), names)

    def run(script, meet):
        seen = []
        for step in script.learner.steps(25):
            meet()
            for micro_step in range(2):
                inputs, targets = names["batch_at"](step * 2 + micro_step)
                assert torch.equal(inputs + 1, targets)
                script.backward(inputs.flatten())
                seen += inputs.flatten().tolist() * script.is_training
            script.update()
        return seen

    first, second = together([Script(loop_cluster, name) for name in "ab"], run)
    assert sorted(first + second) == [token for token in range(400) if token % 100 < 96]


def stream_of(rows):
    return datasets.Dataset.from_dict({"row": rows}).to_iterable_dataset(num_shards=8)


def test_a_shared_stream_is_decoded_in_its_loaders_processes(loop_cluster):
    script = Script(loop_cluster)
    stream = stream_of(range(160)).map(lambda _: {"process": os.getpid()}).with_format("torch")
    batches = iter(script.learner.share(DataLoader(stream, 8, num_workers=2)))
    seen = [batch for _ in script.learner.steps(21) if script.train((batch := next(batches))["row"])][:-1]
    processes = {process for batch in seen for process in batch["process"].tolist()}
    assert len(processes - {os.getpid()}) == len(processes) == 2
    assert sorted(row for batch in seen for row in batch["row"].tolist()) == list(range(160))


def test_a_process_gives_each_file_the_examples_that_its_cursor_counts():
    def read(files, source, number, epoch):
        return [(repr(example), cost) for example, cost in files.sources[source].read(number, epoch)]

    def decode(example):
        return {"pixels": torch.full((2, 3), example["row"], dtype=torch.bfloat16).T}

    parts = [stream_of(rows).shuffle(seed=1, buffer_size=9) for rows in (range(160), range(200, 280))]
    stream = datasets.interleave_datasets(parts, [0.7, 0.3], seed=2).filter(lambda one: one["row"] % 3).map(decode)
    files = DividedStream(stream).files()
    processes = StreamProcesses(files, DataLoader(stream, 4, num_workers=1))
    try:
        for place in ((0, 0, 0), (1, 3, 0), (0, 5, 2)):
            assert read(processes.files, *place) == read(files, *place) != []
    finally:
        processes.close()


def test_a_process_decodes_although_the_training_process_has_started_threads_for_that():
    stream = stream_of(range(80)).decode(num_threads=2)
    files = DividedStream(stream).files()
    expected = list(files.sources[0].read(0, 0))
    processes = StreamProcesses(files, DataLoader(stream, 4, num_workers=1, timeout=WAIT_SECONDS))
    try:
        assert list(processes.files.sources[0].read(0, 0)) == expected
    finally:
        processes.close()
        stream._ex_iterable.decoding_pool.shutdown()


def test_an_error_in_a_process_reaches_the_script():
    stream = stream_of(range(80)).map(lambda _: 1 / 0)
    processes = StreamProcesses(DividedStream(stream).files(), DataLoader(stream, 4, num_workers=1))
    try:
        with pytest.raises(ZeroDivisionError):
            next(processes.files.sources[0].read(0, 0))
    finally:
        processes.close()
