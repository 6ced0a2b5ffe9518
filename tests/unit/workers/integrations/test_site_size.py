"""A script's loader shows how many examples its site has."""

import pytest
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, SubsetRandomSampler

from isles.workers.integrations.site_size import describe_site


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(30))


@pytest.mark.parametrize(
    ("loader", "num_ranks", "num_examples"),
    [
        (DataLoader(range(30), 4), 1, 30),
        (DataLoader(range(30), 4, drop_last=True), 1, 30),
        (DataLoader(range(30), 4, sampler=DistributedSampler(range(30), 2, 0)), 2, 30),
        (DataLoader(range(1000), 4, sampler=SubsetRandomSampler(range(40))), 1, 40),
        (DataLoader(range(1000), 4, sampler=SubsetRandomSampler(range(43)), drop_last=True), 1, 43),
        (DataLoader(Stream(), 4), 1, None),
    ],
)
def test_the_size_is_that_of_the_examples_that_the_loader_reads(loader, num_ranks, num_examples):
    found = describe_site(loader, 4, accumulation=3, num_ranks=num_ranks)
    assert (found.get("num_examples"), found["batch_size"]) == (num_examples, 12 * num_ranks)


def test_several_loaders_declare_nothing():
    assert describe_site({"a": DataLoader(range(3))}, None, accumulation=1, num_ranks=1) == {}
