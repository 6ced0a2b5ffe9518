"""A script's stream gives its learners the examples that it gives the script alone, and mixes them as well."""

import gc
import os
import re
import statistics
import warnings
from collections import Counter
from contextlib import contextmanager
from itertools import islice

import datasets
import numpy as np
import pytest
import torch

from isles.proto.errors import UsageError
from isles.workers.learner.data.leased_stream import LeasedStream
from isles.workers.learner.data.stream_files import DividedStream
from support.framework_scripts import TransformersScript
from support.stream_operations import ENDLESS, NOT_SWEPT, POSITION, ROWS, SHARES, TAILS, Files
from support.wait import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings(
        "ignore:::(torch|transformers|accelerate|datasets).*",
        "ignore:unclosed (event loop|<socket|file .*csv):ResourceWarning",  # datasets leaves these to the collector
    ),
]
IN_CI = {
    ("add_column", "jsonl"),
    ("map, packing small files", "jsonl"),
    ("shuffle > skip > map", "jsonl"),
    ("repeat > concatenate_datasets", "parquet"),
    ("interleave_datasets > filter", "parquet"),
    ("interleave_datasets, without replacement", "jsonl"),
}
BATCH_SIZE = 16
WINDOW = 32
"""Consecutive examples whose files are counted."""


@pytest.fixture(autouse=True)
def own_environment(monkeypatch):
    monkeypatch.setattr(os, "environ", os.environ.copy())  # the trainer sets variables
    monkeypatch.setattr("support.framework_scripts.BATCH_SIZE", BATCH_SIZE)
    monkeypatch.setattr(datasets.config, "SLEEP_TIME_ON_THREADS_SHUTDOWN", 0)
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    yield
    gc.collect()


def plain(example):
    """Return an example with all its values and their types, as a key."""
    values = {name: (np.asarray(value).tolist(), type(value).__name__) for name, value in example.items()}
    return tuple(np.ravel(example["number"]).astype(int).tolist()), repr(sorted(values.items()))


def train(folder, cluster, stream, count):
    """Return the examples that reach the model of a `Trainer`."""
    loaded = []

    def collate(examples):
        places = torch.arange(len(loaded), len(loaded) + len(examples))[:, None].expand(-1, 5)
        loaded.extend(map(plain, examples))
        return {"input_ids": places, "attention_mask": torch.ones_like(places)}

    script = TransformersScript(folder, cluster, rows=stream)
    script.train(count // BATCH_SIZE, collate=collate, remove_unused_columns=False, save_strategy="no")
    return [loaded[place] for place in script.net.seen]


def share(cluster, stream, count):
    """Return the examples of two learners that take steps in turn."""
    seen = []
    with cluster.make("a") as first, cluster.make("b") as second:
        learners = first.learner, second.learner
        until(lambda: all(one.workload and one.workload.num_peers for one in learners), "the workers to meet")
        streams = [LeasedStream(learner.engine, DividedStream(stream).files()) for learner in learners]
        for leased in streams * (count // 8):
            leased.read_ahead(4)
            seen += map(plain, leased.draw(4))
            leased.deliver(4)
            leased.step(4)
    return seen


@contextmanager
def warns_only(pattern):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield
    texts = {str(one.message) for one in caught if "training stream" in str(one.message)}
    assert [bool(re.search(pattern, text)) for text in texts] == ([True] if pattern else []), texts


def numbers(examples):
    return [number for own, _ in examples for number in own]


def files_per_window(examples):
    files = [number // 1000 for number in numbers(examples)]
    return statistics.mean(len(set(files[first : first + WINDOW])) for first in range(len(files) - WINDOW + 1))


def check_examples(row, seen, alone):
    assert len(seen) == len(alone)
    if row.differs == SHARES:
        assert len(set(seen)) == len(seen)
        own, wanted = (Counter(number // 100_000 for number in numbers(one)) for one in (seen, alone))
        assert own == pytest.approx(wanted, abs=2.5 * len(seen) ** 0.5 / 2)  # 2.5 deviations of the script's draws
    elif row.differs == TAILS:
        assert len(set(numbers(seen))) == len(numbers(seen)) > 0.9 * len(numbers(alone))
    elif row.differs == ENDLESS:
        assert set(seen) <= set(alone)
        assert len(set(seen)) > len(set(alone)) / 2
    elif row.differs == POSITION:
        assert len(set(seen)) == len(seen)
    else:
        assert Counter(seen) == Counter(alone)


@pytest.mark.parametrize(
    ("name", "suffix"),
    [
        pytest.param(name, suffix, marks=() if (name, suffix) in IN_CI else pytest.mark.soak)
        for name in ROWS
        for suffix in ("jsonl", "parquet")
    ],
)
def test_learners_get_the_examples_of_the_script_alone(make_cluster, tmp_path, name, suffix):
    row, files = ROWS[name], Files(tmp_path, suffix)
    if row.refusal:
        with pytest.raises(UsageError, match=row.refusal), warnings.catch_warnings(action="ignore"):
            train(tmp_path, make_cluster(), row.make(files), BATCH_SIZE)
        return
    count = (row.count or sum(1 for _ in islice(row.make(files), 10_000))) // BATCH_SIZE * BATCH_SIZE
    alone = train(tmp_path, None, row.make(files), count)
    with warns_only(row.warning):
        seen = train(tmp_path, make_cluster(interval_steps=1000), row.make(files), count)
    check_examples(row, seen, alone)
    assert files_per_window(seen) >= 0.85 * files_per_window(alone)
    with warns_only(row.warning):
        shared = share(make_cluster(interval_steps=1000), row.make(files), count)
    check_examples(row, shared, alone)
    assert files_per_window(shared) >= 0.5 * files_per_window(alone)  # they leave half of the files free


def test_the_sweep_knows_every_public_operation():
    public = {name for name in dir(datasets.IterableDataset) if not name.startswith("_")}
    swept = {re.split("[, ]", name)[0] for name in ROWS}
    unknown = public - swept - set(" ".join(NOT_SWEPT.values()).split())
    assert not unknown, "Add rows to ROWS in tests/support/stream_operations.py, and check stream_stages.py"
