import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset, random_split

from isles.workers.learner.dataset_rows import count_repeats

ROWS, OTHERS = TensorDataset(torch.zeros(10)), TensorDataset(torch.zeros(10))


class Transformed(Dataset):
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows)


@pytest.mark.parametrize(
    ("dataset", "count"),
    [
        (ROWS, 0),
        (ConcatDataset([ROWS, OTHERS]), 0),
        (ConcatDataset(random_split(ROWS, [7, 3])), 0),
        (Subset(ConcatDataset([ROWS, ROWS]), range(5, 15)), 0),
        (Subset(ROWS, [0, 1, 1, 1]), 2),
        (Subset(ROWS, torch.tensor([9, -1])), 1),
        (Subset(Subset(ROWS, [3, 4, 3]), [0, 2]), 1),
        (ConcatDataset([ROWS, OTHERS, Subset(ROWS, [5])]), 1),
        (ConcatDataset([ROWS, Transformed(ROWS)]), 10),
    ],
)
def test_repeated_rows_are_counted_through_all_wrappers(dataset, count):
    assert count_repeats(dataset) == count


@pytest.mark.long
def test_repeated_rows_of_a_selection_are_counted():
    import datasets

    rows = datasets.Dataset.from_dict({"label": [0] * 10})
    assert [count_repeats(one) for one in (rows, rows.shuffle(), rows.select([1, 1, 2, 1]))] == [0, 0, 2]
