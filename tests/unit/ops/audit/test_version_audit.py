"""All versions of a long run are read once, and nearly nothing of them is remembered."""

from __future__ import annotations

import sys
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.ops.audit.invariants import Books, Facts, VersionFact, check
from isles.proto.ids import ContributionId

NUM_LEARNERS = 8


def name(learner: int, number: int, fragment: int = 0) -> ContributionId:
    return ContributionId(f"us-{learner}", fragment, "aaaaaaaa", number)


def line(num_versions: int, fragment: int = 0) -> Iterator[VersionFact]:
    """Versions of all learners, none of which exists before it is read."""
    yield VersionFact(0, 0, 0)
    for version in range(1, num_versions + 1):
        merged = tuple((name(learner, version, fragment), 1) for learner in range(NUM_LEARNERS))
        yield VersionFact(version, 1 + version // 500, version * NUM_LEARNERS, merged, (version - 1,) * NUM_LEARNERS)


def test_versions_are_read_one_after_the_other_and_fragment_by_fragment() -> None:
    facts = Facts(versions={fragment: line(2000, fragment) for fragment in range(2)}, commits=((1, 1200, 3),))
    found = {one.promise: one for one in check(facts)}
    assert {one.verdict for one in found.values()} == {"holds", "unknown"}
    assert found["versions are contiguous"].text == "4000 versions of 2 fragments, none missing"
    assert found["no contribution is in two recipes"].text == "32000 contributions, each in one"
    assert found["rounds that were announced exist"].verdict == "holds"


def test_of_contributions_that_nobody_asks_for_nothing_is_remembered() -> None:
    books = Books({name(0, 7)})
    books.read(0, line(5000))
    assert books.made_into == {name(0, 7): 7}
    assert books.num_merged == 5000 * NUM_LEARNERS
    remembered = [value for value in vars(books).values() if isinstance(value, dict | list | set)]
    assert sum(sys.getsizeof(value) for value in remembered) < books.num_merged


@given(st.lists(st.integers(0, 3000), max_size=60))
def test_whatever_is_merged_twice_is_found_and_nothing_else(numbers: list[int]) -> None:
    books = Books(())
    versions = [VersionFact(0, 0, 0)]
    versions += [VersionFact(at, 0, 0, ((name(0, number), 0),)) for at, number in enumerate(numbers, start=1)]
    books.read(0, versions)
    again = {number: numbers.count(number) for number in numbers if numbers.count(number) > 1}
    assert sorted(books.merge_faults) == sorted(f"{name(0, one)} is in {count} recipes" for one, count in again.items())


@pytest.mark.parametrize("number", [1, 2])
def test_a_contribution_to_another_fragment_is_found(number: int) -> None:
    books = Books(())
    books.read(0, line(1))
    books.read(1, [VersionFact(0, 0, 0), VersionFact(1, 0, 0, ((name(0, number), 0),))])
    assert books.merge_faults == [f"{name(0, number)} is in a recipe of fragment 1"]
