"""The version audit streams a long run once, in little memory."""

import sys
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.ops.audit.invariants import Evidence, VersionAudit, VersionEntry, check
from isles.proto.run.ids import ContributionId

NUM_LEARNERS = 8


def name(learner: int, number: int, fragment: int = 0) -> ContributionId:
    return ContributionId(f"us-{learner}", fragment, "aaaaaaaa", number)


def line(num_versions: int, fragment: int = 0) -> Iterator[VersionEntry]:
    """Generate versions lazily, each merged from all learners."""
    yield VersionEntry(0, 0, 0)
    for version in range(1, num_versions + 1):
        merged = tuple((name(learner, version, fragment), 1) for learner in range(NUM_LEARNERS))
        yield VersionEntry(version, 1 + version // 500, version * NUM_LEARNERS, merged, (version - 1,) * NUM_LEARNERS)


def test_versions_are_read_one_after_the_other_and_fragment_by_fragment() -> None:
    evidence = Evidence(versions={fragment: line(2000, fragment) for fragment in range(2)}, commits=((1, 1200, 3),))
    found = {one.key: one for one in check(evidence)}
    assert {one.verdict for one in found.values()} == {"holds", "unknown"}
    assert found["versions are contiguous"].text == "4000 versions of 2 fragments, none missing"
    assert found["no contribution is in two recipes"].text == "32000 contributions, each in one"
    assert found["rounds that were announced exist"].verdict == "holds"


def test_unrequested_contributions_are_not_kept_in_memory() -> None:
    audit = VersionAudit({name(0, 7)})
    audit.read(0, line(5000))
    assert audit.made_into == {name(0, 7): 7}
    assert audit.num_merged == 5000 * NUM_LEARNERS
    remembered = [value for value in vars(audit).values() if isinstance(value, dict | list | set)]
    assert sum(sys.getsizeof(value) for value in remembered) < audit.num_merged


@given(st.lists(st.integers(0, 3000), max_size=60))
def test_exactly_the_double_merges_are_found(numbers: list[int]) -> None:
    audit = VersionAudit(())
    versions = [VersionEntry(0, 0, 0)]
    versions += [VersionEntry(at, 0, 0, ((name(0, number), 0),)) for at, number in enumerate(numbers, start=1)]
    audit.read(0, versions)
    again = {number: numbers.count(number) for number in numbers if numbers.count(number) > 1}
    assert sorted(audit.merge_faults) == sorted(
        f"{name(0, one)} is in {count} merge records" for one, count in again.items()
    )


@pytest.mark.parametrize("number", [1, 2])
def test_a_contribution_to_another_fragment_is_found(number: int) -> None:
    audit = VersionAudit(())
    audit.read(0, line(1))
    audit.read(1, [VersionEntry(0, 0, 0), VersionEntry(1, 0, 0, ((name(0, number), 0),))])
    assert audit.merge_faults == [f"{name(0, number)} is in a merge record of fragment 1"]


def test_work_from_before_a_rollback_is_found():
    first, second = (ContributionId(learner, 0, "ab" * 8, 1) for learner in "ab")
    versions = [
        VersionEntry(0, 0, 0),
        VersionEntry(1, 0, 0, is_rollback=True),
        VersionEntry(2, 1, 1, ((first, 1),), (1,)),
        VersionEntry(3, 1, 2, ((second, 1),), (0,)),
    ]
    audit = VersionAudit(())
    audit.read(0, versions)
    assert audit.rollback_faults == ["fragment 0: version 3 has work from before version 1"]
