"""Two workers are told apart only if they have split the same data differently."""

import tracemalloc

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, SubsetRandomSampler, TensorDataset

from isles.brokers.monitoring.draws import overlap_partly
from isles.workers.learner.checks.row_sketch import sketch_rows

COUNT = 2000


def file(seed, count=COUNT):
    return torch.randn(count, 3, 4, generator=torch.Generator().manual_seed(seed))


def chosen(seed, share=0.9, count=COUNT):
    return np.random.default_rng(seed).permutation(count)[: int(share * count)]


def tensors(inputs):
    return TensorDataset(inputs, torch.arange(len(inputs)) % 3)


class Rows(Dataset):
    def __init__(self, count, **held):
        self.count = count
        vars(self).update(held)

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        raise AssertionError("A row was loaded.")


def split_by_name(seed):
    names = [f"cats/{row}.jpg" for row in chosen(seed, 1)]
    return Subset(Rows(COUNT, names=names), [at for at, name in enumerate(names) if not name.endswith("0.jpg")])


def windows(seed):
    return Rows(COUNT, tokens=np.random.default_rng(seed).integers(100, size=COUNT + 16))


def differ(make):
    loaders = (one if isinstance(one, DataLoader) else DataLoader(one) for one in (make(1), make(2)))
    return overlap_partly(*(sketch_rows(loader.dataset, loader.batch_sampler) for loader in loaders))


SPLITS = {
    "subset": lambda n: Subset(tensors(file(0)), chosen(n)),
    "half": lambda n: Subset(tensors(file(0)), chosen(n, 0.5)),
    "two held-out rows": lambda n: Subset(Rows(COUNT), chosen(n, 0.999)),
    "wrapped subset": lambda n: Rows(1800, rows=Subset(Rows(COUNT), chosen(n))),
    "joined subsets": lambda n: ConcatDataset([Subset(Rows(COUNT), chosen(n)), Rows(10)]),
    "sampler": lambda n: DataLoader(Rows(COUNT), 8, sampler=SubsetRandomSampler(chosen(n))),
    "tensors": lambda n: tensors(file(0)[chosen(n)]),
    "mask": lambda n: tensors(file(0)[np.random.default_rng(n).random(COUNT) < 0.8]),
    "array": lambda n: Rows(1800, x=file(0).double().numpy()[chosen(n)]),
    "paths": lambda n: Rows(1800, samples=[(f"/machine{n}/cats/{row}.jpg", 0) for row in chosen(n)]),
    "records": lambda n: [{"text": f"text {row}", "label": 1} for row in chosen(n)],
    "windows of tokens": lambda n: Subset(windows(0), chosen(n)),
    "seeded split of an unsorted listing": lambda n: Subset(tensors(file(0)[chosen(n, 1)]), chosen(0)),
}
RIGHT = {
    "seeded split": lambda n: Subset(tensors(file(0)), chosen(0)),
    "another order": lambda n: Subset(tensors(file(0)), np.random.default_rng(n).permutation(chosen(0))),
    "disjoint parts": lambda n: Subset(Rows(COUNT), range(n - 1, COUNT, 2)),
    "a smaller part": lambda n: Subset(tensors(file(0)), chosen(0, 1 - n / 5)),
    "disjoint files": lambda n: tensors(file(n)),
    "disjoint files with their own splits": lambda n: Subset(tensors(file(n)), chosen(n)),
    "disjoint files with some duplicates": lambda n: tensors(torch.cat([file(0, 200), file(n)])),
    "disjoint files on disk": lambda n: Subset(Rows(COUNT + n), chosen(0, count=COUNT + n)),
    "disjoint tokens with their own splits": lambda n: Subset(windows(n), chosen(n)),
    "split by name of an unsorted listing": split_by_name,
    "only row numbers": lambda n: Rows(1800, numbers=chosen(n).tolist(), labels=chosen(n) % 7),
    "few distinct rows": lambda n: TensorDataset((file(n) > 0).flatten(1)[:, :9]),
    "other rounding": lambda n: tensors(file(0) * (1 + n * 2e-7)),
}


@pytest.mark.parametrize("make", SPLITS.values(), ids=SPLITS)
def test_another_split_of_the_same_data_is_seen(make):
    assert differ(make)


@pytest.mark.parametrize("make", RIGHT.values(), ids=RIGHT)
def test_the_same_rows_and_separate_rows_pass(make):
    assert not differ(make)


def test_files_of_equal_length_are_told_apart_by_their_names(tmp_path):
    def split(name, seed):
        (path := tmp_path / f"machine{seed}" / name).parent.mkdir(exist_ok=True)
        path.touch()
        return Subset(Rows(COUNT, path=str(path)), chosen(seed))

    assert not differ(lambda n: split(f"shard{n}.h5", n))
    assert differ(lambda n: split("all.h5", n))


def test_sliding_windows_are_not_copied_and_a_file_of_arrays_is_not_read(tmp_path):
    series = np.random.default_rng(0).random((COUNT + 511, 32), np.float32)
    view = np.lib.stride_tricks.sliding_window_view(series, 512, axis=0)
    np.savez_compressed(tmp_path / "rows.npz", rows=np.zeros(view.nbytes // 8, np.uint8))
    with np.lib.npyio.NpzFile(tmp_path / "rows.npz") as arrays:
        tracemalloc.start()
        try:
            sketch_rows(Rows(COUNT, windows=view, arrays=arrays), None)
            assert tracemalloc.get_traced_memory()[1] < view.nbytes / 16
        finally:
            tracemalloc.stop()


@pytest.mark.long
def test_splits_of_datasets_and_pandas_are_seen():
    import datasets
    import pandas as pd

    columns = {"text": [f"text {row}" for row in range(COUNT)], "label": [0] * COUNT}
    assert differ(lambda n: datasets.Dataset.from_dict(columns).train_test_split(0.1, seed=n)["train"])
    assert differ(lambda n: Rows(1800, frame=pd.DataFrame(columns).sample(1800, random_state=n)))
    assert not differ(lambda n: datasets.Dataset.from_dict(columns).shuffle(seed=n))

    def shard(number):
        return datasets.Dataset.from_dict({"text": [f"text {number} {row}" for row in range(COUNT)]})

    assert not differ(lambda n: shard(n).train_test_split(0.1, seed=n)["train"])
    assert not differ(lambda n: shard(n).filter(lambda _, row: row % (7 + n), with_indices=True))
