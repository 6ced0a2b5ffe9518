"""A stream trains on no copy of its validation sample, and on nearly all other rows."""

import random

import pytest

from support.numbered_rows import numbers, row, trained


def repeated(num_rows, num_copies, *, is_shuffled=True):
    order = sorted(list(range(num_rows)) * num_copies)
    if is_shuffled:
        random.Random(0).shuffle(order)
    return order


@pytest.mark.long
@pytest.mark.parametrize(
    "order",
    [
        repeated(40, 50),
        repeated(40, 50, is_shuffled=False),
        repeated(1000, 2),
        repeated(1000, 1) + [0] * 1000,
        pytest.param(repeated(32, 1000, is_shuffled=False), marks=pytest.mark.soak),
        pytest.param(repeated(600, 50), marks=pytest.mark.soak),
    ],
    ids=["shuffled", "sorted", "twice", "boilerplate", "long runs", "as many as the sample has"],
)
def test_copies_of_validation_rows_are_left_out(write, load, order):
    data = load(write("a.jsonl", [row(number, id=index) for index, number in enumerate(order)]), streaming=True)
    validated, rows = set(numbers(data.validation)), trained(data)
    assert validated
    assert rows == sorted(number for number in order if number not in validated)
    assert len(rows) >= 0.9 * len(order)


def test_documents_count_as_copies_but_not_in_a_stored_run(write, load):
    write("a.jsonl", [{"text": f"<{number}> and so on"} for number in repeated(40, 50)])
    new, stored = (load("a.jsonl", streaming=True, data_version=version) for version in (12, 11))
    assert set(numbers(new.validation)).isdisjoint(trained(new))
    assert set(numbers(stored.validation)) <= set(trained(stored))


@pytest.mark.parametrize("order", [repeated(2000, 1), repeated(1000, 2, is_shuffled=False)], ids=["once", "in pairs"])
def test_the_sample_keeps_its_size_if_its_copies_are_few(write, load, order):
    write("a.jsonl", list(map(row, order)))
    new, stored = (load("a.jsonl", streaming=True, data_version=version) for version in (12, 11))
    assert (numbers(new.validation), new.warnings) == (numbers(stored.validation), ())


def test_a_source_of_very_few_rows_trains_on_all_with_a_warning(write, load):
    data = load(write("a.jsonl", list(map(row, repeated(3, 100)))), streaming=True)
    assert set(trained(data)) == {0, 1, 2}
    assert "also trained on" in data.warnings[0]
