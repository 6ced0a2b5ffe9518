"""Packing a script's stream loses no file without a warning, whichever of its files are small."""

import datasets
import pytest

from isles.workers.learner.data.stream_files import DividedStream
from support.stream_operations import pack

pytestmark = pytest.mark.filterwarnings("ignore:::datasets.*")


def stream_of(sizes):
    def rows(files):
        for file in files:
            yield from ({"number": 1000 * file + row} for row in range(sizes[file]))

    return datasets.IterableDataset.from_generator(rows, gen_kwargs={"files": list(range(len(sizes)))})


def packed(stream):
    return stream.map(pack(16), batched=True, batch_size=128)


def read_all(stream):
    (source,) = DividedStream(stream).files().sources
    return [example for number in range(source.num_files) for example, _ in source.read(number, 0)]


@pytest.mark.parametrize(
    ("sizes", "num_emptied", "expected"), [([128] + [12] * 32, 0, 32), ([12] * 33, 1, 24), ([12] * 33, 29, 3)]
)
def test_small_files_are_packed_together_whatever_the_first_holds(sizes, num_emptied, expected):
    stream = packed(stream_of(sizes).filter(lambda row: row["number"] >= 1000 * num_emptied))
    with pytest.warns(UserWarning, match="count as one after a batched map"):
        examples = read_all(stream)
    assert len(examples) == expected
    assert examples == list(stream)


def test_a_small_file_that_was_not_probed_is_reported_once():
    with pytest.warns(UserWarning, match="returns nothing for a file") as caught:
        assert len(read_all(packed(stream_of([128] * 14 + [12] * 2)))) == 14 * 8
    assert len(caught) == 1


@pytest.mark.filterwarnings("error::UserWarning")
def test_a_file_that_a_filter_empties_is_not_reported():
    stream = packed(stream_of([128] * 8).filter(lambda row: row["number"] >= 1000))
    assert len(read_all(stream.filter(lambda row: row["number"][0] >= 2000))) == 6 * 8
