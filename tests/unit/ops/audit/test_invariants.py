"""The audit detects each kind of violation and passes a correct run."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from isles.ops.audit.invariants import (
    Evidence,
    HeldVersion,
    RelayEntry,
    ReplayOutcome,
    StatusEntry,
    VersionEntry,
    check,
    has_passed,
)
from isles.ops.chaos.report import render_findings
from isles.proto.ids import ContributionId

FIRST, SECOND, THIRD, LAST = (ContributionId("us-0", 0, "aaaaaaaa", number) for number in (1, 2, 3, 4))
OTHER = ContributionId("eu-0", 0, "bbbbbbbb", 1)
VERSIONS = (
    VersionEntry(0, 0, 0),
    VersionEntry(1, 1, 10, ((FIRST, 10),), (0,)),
    VersionEntry(2, 3, 35, ((OTHER, 5), (SECOND, 20)), (0, 1)),
)


def kept() -> Evidence:
    """A small run that did everything right: a merge of one, one of two, one rejection, one still pending."""
    return Evidence(
        versions={0: VERSIONS},
        rows=(StatusEntry(LAST, "pending"), StatusEntry(OTHER, "merged", 2)),
        accepted=(FIRST, OTHER, SECOND, THIRD, LAST),
        rejected=(THIRD,),
        commits=((0, 1, 1), (0, 2, 3)),
        held=(
            HeldVersion("us-0", 1, 0, 0),
            HeldVersion("us-0", 1, 0, 1),
            HeldVersion("us-0", 2, 0, 0, is_joining=True),
            HeldVersion("us-0", 2, 0, 2),
        ),
        starts={"us-0": 2, "broker": 1},
        num_up_starts=1,
        restarts_counted={"us-0": 1},
        has_ended_in_order=True,
        tokens_merged=35.0,
        num_averaged=1,
        replayed=(ReplayOutcome(0, 1, 2),),
    )


def verdicts(evidence: Evidence) -> dict[str, str]:
    return {one.key: one.verdict for one in check(evidence)}


def broken(evidence: Evidence) -> list[str]:
    found = [one.text for one in check(evidence) if one.verdict == "broken"]
    assert has_passed(check(evidence)) == (not found)
    return found


def version(evidence: Evidence, number: int, new: VersionEntry | None) -> Evidence:
    versions = list(evidence.versions[0])
    versions[number : number + 1] = [] if new is None else [new]
    return replace(evidence, versions={0: versions})


def test_a_run_that_lost_nothing_keeps_all_promises() -> None:
    assert set(verdicts(kept()).values()) == {"holds"}
    assert len(verdicts(kept())) == 10


def held(evidence: Evidence, *more: HeldVersion) -> Evidence:
    return replace(evidence, held=(*evidence.held, *more))


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda evidence: version(evidence, 1, None), "version 1 is missing"),
        (
            lambda evidence: version(evidence, 2, replace(VERSIONS[2], epoch=0)),
            "version 2 has epoch 0 after 1",
        ),
        (lambda evidence: replace(evidence, commits=((0, 2, 3), (0, 1, 1))), "version 1 was committed after 2"),
        (lambda evidence: replace(evidence, commits=((0, 3, 3),)), "version 3 was announced and is not in the store"),
        (lambda evidence: replace(evidence, commits=((0, 2, 2),)), "another epoch"),
        (
            lambda evidence: version(evidence, 2, VersionEntry(2, 3, 20, ((FIRST, 10),))),
            f"{FIRST} is in 2 merge records",
        ),
        (lambda evidence: replace(evidence, rejected=()), f"{THIRD} was accepted and then lost"),
        (
            lambda evidence: replace(evidence, rejected=(THIRD, FIRST)),
            f"{FIRST} was rejected, and is in a merge record",
        ),
        (lambda evidence: replace(evidence, accepted=(FIRST, FIRST)), f"{FIRST} was accepted 2 times"),
        (
            lambda evidence: replace(evidence, rows=(StatusEntry(OTHER, "merged", 1),), accepted=()),
            "the merge records say 2",
        ),
        (lambda evidence: replace(evidence, rows=(StatusEntry(OTHER, "pending"),), accepted=()), "it is in version 2"),
        (
            lambda evidence: version(evidence, 2, replace(VERSIONS[2], tokens_total=34)),
            "counts 34 tokens, its merge records 35",
        ),
        (lambda evidence: replace(evidence, tokens_merged=40.0), "the summary counts 40"),
        (lambda evidence: held(evidence, HeldVersion("us-0", 2, 0, 1)), "us-0: fragment 0: version 1 after 2"),
        (lambda evidence: held(evidence, HeldVersion("us-0", 2, 0, 1, is_joining=True)), "version 1 after 2"),
        (lambda evidence: held(evidence, HeldVersion("us-0", 3, 0, 1)), "version 1 after 2"),
        (
            lambda evidence: held(
                evidence, HeldVersion("us-0", 3, 0, 0, is_joining=True), HeldVersion("us-0", 3, 0, 1)
            ),
            "1 after 2",
        ),
        (
            lambda evidence: version(evidence, 3, VersionEntry(3, 3, 40, ((THIRD, 5),), (0,))),
            "us-0: fragment 0: an input of version 3 is based on 0, after 1",
        ),
        (lambda evidence: version(evidence, 3, VersionEntry(3, 3, 40, ((THIRD, 5),), (3,))), "version 3 is based on 3"),
        (lambda evidence: replace(evidence, restarts_counted={}), "us-0 was restarted 1 times, and 0 were counted"),
        (lambda evidence: replace(evidence, replayed=(ReplayOutcome(0, 1, 1, "it differs"),)), "it differs"),
    ],
)
def test_each_broken_promise_is_found_and_named(change: Callable[[Evidence], Evidence], words: str) -> None:
    assert any(words in text for text in broken(change(kept())))


def test_what_cannot_be_read_is_unknown_and_not_broken() -> None:
    blind = Evidence(
        versions=kept().versions,
        missing={"the broker's log": "no log", "the version history": "no numpy", "rows": "running"},
    )
    found = {one.key: one for one in check(blind)}
    assert has_passed(found.values())
    assert found["rounds that were announced exist"].text == "no log"
    assert found["the tape replays bit by bit"].text == "no numpy"
    assert found["rows agree with recipes"].verdict == "unknown"
    assert found["no learner applies an older version after a newer one"].verdict == "holds", "recipes have the bases"


def test_what_learners_held_is_unknown_only_where_nothing_was_merged_and_no_log_is_there() -> None:
    promise = "no learner applies an older version after a newer one"
    young = Evidence(versions={0: (VersionEntry(0, 0, 0),)})
    assert verdicts(young)[promise] == "unknown"
    assert verdicts(held(young, HeldVersion("us-0", 1, 0, 0)))[promise] == "holds"


def test_a_checkpoint_of_a_learner_that_comes_back_may_be_old_until_it_has_joined() -> None:
    back = (HeldVersion("us-0", 3, 0, 0, is_joining=True), HeldVersion("us-0", 3, 0, 1, is_joining=True))
    assert broken(held(kept(), *back, HeldVersion("us-0", 3, 0, 2))) == []
    again = HeldVersion("us-0", 3, 0, 0, is_joining=True)
    assert broken(held(kept(), *back, again)) == ["us-0: fragment 0: version 0 after 1"]


def test_a_learner_of_a_deterministic_run_goes_through_the_versions_after_its_checkpoint_once_more() -> None:
    assert broken(replace(held(kept(), HeldVersion("us-0", 3, 0, 1)), is_deterministic=True)) == []


def test_learners_are_told_apart_and_so_are_fragments() -> None:
    assert broken(held(kept(), HeldVersion("eu-0", 1, 0, 0), HeldVersion("us-0", 2, 1, 0))) == []


def test_of_a_running_broker_the_newest_contribution_of_each_learner_may_be_pending() -> None:
    assert broken(replace(kept(), rows=None)) == []
    lost = replace(kept(), rows=None, accepted=(FIRST, SECOND, THIRD, ContributionId("us-0", 0, "aaaaaaaa", 9), LAST))
    assert any("accepted and then lost" in text for text in broken(lost))


def test_of_a_run_that_goes_on_what_was_settled_after_its_log_was_read_is_not_lost() -> None:
    later = ContributionId("us-0", 0, "aaaaaaaa", 5)
    again = ContributionId("us-0", 0, "dddddddd", 1)
    for newest in (later, again):
        evidence = replace(kept(), rows=(StatusEntry(newest, "pending"),), is_going_on=True)
        assert broken(evidence) == []
        (told,) = [one for one in check(evidence) if "every accepted" in one.key]
        assert told.text.endswith("3 merged, 1 rejected, 0 pending, 1 settled since the log was read")
        assert any("accepted and then lost" in text for text in broken(replace(evidence, is_going_on=False)))
    older = replace(kept(), rows=(StatusEntry(THIRD, "rejected"),), is_going_on=True)
    assert broken(older) == [f"{LAST} was accepted and then lost"], "a row never goes back"
    not_the_newest = replace(kept(), rows=(StatusEntry(later, "pending"),), rejected=(), is_going_on=True)
    assert broken(not_the_newest) == [f"{THIRD} was accepted and then lost"]


def test_of_a_run_that_goes_on_it_is_said_what_only_its_end_tells() -> None:
    evidence = replace(kept(), is_going_on=True, has_ended_in_order=False, tokens_merged=None)
    assert set(verdicts(evidence).values()) == {"holds"}
    assert [one.at_end for one in check(evidence) if one.at_end] == [
        "what becomes of the pending ones",
        "whether the summary counts as many tokens",
        "whether all restarts were counted, as the count is saved periodically",
    ]
    assert [one.at_end for one in check(kept()) if one.at_end] == []
    *_, note = render_findings(check(evidence))
    assert "Unknown until the run ends: what becomes of the pending ones; whether the summary" in str(note)
    assert len(render_findings(check(kept()))) == 1


def test_a_killed_supervisor_may_have_counted_fewer_restarts_than_there_were() -> None:
    assert broken(replace(kept(), restarts_counted={}, has_ended_in_order=False)) == []


def test_a_blob_that_was_damaged_on_purpose_explains_a_tape_that_ends_there() -> None:
    text = "blob 0123456789ab in the store is damaged"
    evidence = replace(kept(), replayed=(ReplayOutcome(0, 1, 1, text),))
    assert broken(evidence) == [f"fragment 0: {text}"]
    explained = replace(evidence, damaged_on_purpose=("0123456789ab" + "0" * 52,))
    assert broken(explained) == []
    (told,) = [one.text for one in check(explained) if "replays" in one.key]
    assert told == "1 versions recomputed; fragment 0 only up to 1, as blob 0123456789ab was damaged on purpose"


def test_a_running_broker_that_lets_go_of_versions_before_they_are_reached_breaks_no_promise() -> None:
    text = "the run moves on faster than this machine recomputes"
    evidence = replace(kept(), replayed=(ReplayOutcome(0, 3, 2, text, is_outrun=True), ReplayOutcome(1, 1, 4)))
    assert broken(evidence) == []
    (told,) = [one.text for one in check(evidence) if "replays" in one.key]
    assert told == f"4 versions recomputed; fragment 0 only up to 2: {text}"


def test_only_a_few_examples_of_many_faults_are_told() -> None:
    evidence = replace(kept(), accepted=tuple(ContributionId("eu-9", 0, "cccccccc", n) for n in range(50)))
    assert any("and 47 more" in text for text in broken(evidence))


def relayed(*more: RelayEntry) -> Evidence:
    """The same run with a relay that took two contributions, and has handed the first of them over."""
    said = (RelayEntry("relay-us", SECOND), RelayEntry("relay-us", SECOND, "accepted"), RelayEntry("relay-us", LOST))
    return replace(kept(), relayed=(*said, *more))


LOST = ContributionId("us-0", 0, "aaaaaaaa", 9)


def test_what_a_relay_handed_over_is_at_the_broker() -> None:
    assert len(verdicts(relayed())) == 11
    (found,) = [one for one in check(relayed()) if "relays" in one.key]
    assert (found.verdict, found.text) == ("holds", "1 by relay-us; 1 did not get there by a relay")
    later = ContributionId("us-0", 0, "cccccccc", 1)
    assert broken(relayed(RelayEntry("relay-us", later, "accepted"))) == [], "a row has room for one incarnation"
    (text,) = broken(relayed(RelayEntry("relay-us", LOST, "accepted")))
    assert text == f"relay-us forwarded {LOST}, and the broker does not have it"


def test_relays_that_said_too_little_prove_nothing() -> None:
    silent = replace(kept(), relayed=None, missing={"relays": "they are silent"})
    assert verdicts(silent)["what relays handed over is at the broker"] == "unknown"
    unread = replace(relayed(RelayEntry("relay-us", LOST, "accepted")), rows=None)
    assert verdicts(unread)["what relays handed over is at the broker"] == "unknown"
