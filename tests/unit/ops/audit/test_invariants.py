"""The audit detects each kind of violation and passes a correct run."""

import io
import re
from collections.abc import Callable
from dataclasses import replace

import pytest
from rich.console import Console

from isles.ops.audit.invariants import (
    Evidence,
    HeldVersion,
    RelayEntry,
    ReplayOutcome,
    StatusEntry,
    VersionEntry,
    check,
    guarantee_of,
    has_passed,
)
from isles.ops.chaos.report import findings_as_json, render_findings
from isles.proto.run.ids import ContributionId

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


def test_healthy_run_passes_all_checks() -> None:
    assert set(verdicts(kept()).values()) == {"holds"}
    assert len(verdicts(kept())) == 10


def held(evidence: Evidence, *more: HeldVersion) -> Evidence:
    return replace(evidence, held=(*evidence.held, *more))


@pytest.mark.parametrize(
    ("change", "expected"),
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
def test_each_violation_is_found_and_named(change: Callable[[Evidence], Evidence], expected: str) -> None:
    assert any(expected in text for text in broken(change(kept())))


def test_unreadable_evidence_gives_unknown() -> None:
    blind = Evidence(
        versions=kept().versions,
        missing={"the broker's log": "no log", "the version history": "no numpy", "rows": "running"},
    )
    found = {one.key: one for one in check(blind)}
    assert has_passed(found.values())
    assert found["rounds that were announced exist"].text == "no log"
    assert found["the tape replays bit by bit"].text == "no numpy"
    assert found["rows agree with recipes"].verdict == "unknown"
    assert found["no worker applies an older version after a newer one"].verdict == "holds", (
        "merge records have the bases"
    )


def test_learner_check_is_unknown_only_without_merges_and_logs() -> None:
    guarantee = "no worker applies an older version after a newer one"
    young = Evidence(versions={0: (VersionEntry(0, 0, 0),)})
    assert verdicts(young)[guarantee] == "unknown"
    assert verdicts(held(young, HeldVersion("us-0", 1, 0, 0)))[guarantee] == "holds"


def test_restarted_learner_may_hold_old_versions_until_it_joins() -> None:
    back = (HeldVersion("us-0", 3, 0, 0, is_joining=True), HeldVersion("us-0", 3, 0, 1, is_joining=True))
    assert broken(held(kept(), *back, HeldVersion("us-0", 3, 0, 2))) == []
    again = HeldVersion("us-0", 3, 0, 0, is_joining=True)
    assert broken(held(kept(), *back, again)) == ["us-0: fragment 0: version 0 after 1"]


def test_deterministic_learner_may_repeat_versions_after_its_checkpoint() -> None:
    assert broken(replace(held(kept(), HeldVersion("us-0", 3, 0, 1)), is_deterministic=True)) == []


def test_versions_are_checked_per_learner_and_fragment() -> None:
    assert broken(held(kept(), HeldVersion("eu-0", 1, 0, 0), HeldVersion("us-0", 2, 1, 0))) == []


def test_newest_contribution_may_be_pending_in_a_live_run() -> None:
    assert broken(replace(kept(), rows=None)) == []
    lost = replace(kept(), rows=None, accepted=(FIRST, SECOND, THIRD, ContributionId("us-0", 0, "aaaaaaaa", 9), LAST))
    assert any("accepted and then lost" in text for text in broken(lost))


def test_contribution_settled_after_the_log_was_read_is_not_lost() -> None:
    later = ContributionId("us-0", 0, "aaaaaaaa", 5)
    again = ContributionId("us-0", 0, "dddddddd", 1)
    for newest in (later, again):
        evidence = replace(kept(), rows=(StatusEntry(newest, "pending"),), is_going_on=True)
        assert broken(evidence) == []
        (finding,) = [one for one in check(evidence) if "every accepted" in one.key]
        assert finding.text.endswith("3 merged, 1 rejected, 0 pending, 1 settled since the log was read")
        assert any("accepted and then lost" in text for text in broken(replace(evidence, is_going_on=False)))
    older = replace(kept(), rows=(StatusEntry(THIRD, "rejected"),), is_going_on=True)
    assert broken(older) == [f"{LAST} was accepted and then lost"], "a row never goes back"
    not_the_newest = replace(kept(), rows=(StatusEntry(later, "pending"),), rejected=(), is_going_on=True)
    assert broken(not_the_newest) == [f"{THIRD} was accepted and then lost"]


def test_live_run_lists_checks_that_need_its_end() -> None:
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


def test_injected_blob_damage_explains_a_partial_replay() -> None:
    text = "blob 0123456789ab in the store is damaged"
    evidence = replace(kept(), replayed=(ReplayOutcome(0, 1, 1, text),))
    assert broken(evidence) == [f"fragment 0: {text}"]
    explained = replace(evidence, damaged_on_purpose=("0123456789ab" + "0" * 52,))
    assert broken(explained) == []
    (finding,) = [one.text for one in check(explained) if "replays" in one.key]
    assert finding == "1 versions recomputed; fragment 0 only up to 1, as blob 0123456789ab was damaged on purpose"


def test_pruning_during_replay_is_not_a_violation() -> None:
    text = "the run moves on faster than this machine recomputes"
    evidence = replace(kept(), replayed=(ReplayOutcome(0, 3, 2, text, is_outrun=True), ReplayOutcome(1, 1, 4)))
    assert broken(evidence) == []
    (finding,) = [one.text for one in check(evidence) if "replays" in one.key]
    assert finding == f"4 versions recomputed; fragment 0 only up to 2: {text}"


def test_only_a_few_violations_are_listed() -> None:
    evidence = replace(kept(), accepted=tuple(ContributionId("eu-9", 0, "cccccccc", n) for n in range(50)))
    assert any("and 47 more" in text for text in broken(evidence))


def relayed(*more: RelayEntry) -> Evidence:
    """The same run with a relay that received two contributions and forwarded the first."""
    entries = (RelayEntry("relay-us", SECOND), RelayEntry("relay-us", SECOND, "accepted"), RelayEntry("relay-us", LOST))
    return replace(kept(), relayed=(*entries, *more))


LOST = ContributionId("us-0", 0, "aaaaaaaa", 9)


def test_relayed_contributions_must_reach_the_broker() -> None:
    assert len(verdicts(relayed())) == 11
    (found,) = [one for one in check(relayed()) if "relays" in one.key]
    assert (found.verdict, found.text) == ("holds", "1 by relay-us; 1 did not get there by a relay")
    later = ContributionId("us-0", 0, "cccccccc", 1)
    assert broken(relayed(RelayEntry("relay-us", later, "accepted"))) == [], "a row has room for one incarnation"
    (text,) = broken(relayed(RelayEntry("relay-us", LOST, "accepted")))
    assert text == f"relay-us forwarded {LOST}, and the broker does not have it"


def test_incomplete_relay_logs_give_unknown() -> None:
    silent = replace(kept(), relayed=None, missing={"relays": "they are silent"})
    assert verdicts(silent)["what relays handed over is at the broker"] == "unknown"
    unread = replace(relayed(RelayEntry("relay-us", LOST, "accepted")), rows=None)
    assert verdicts(unread)["what relays handed over is at the broker"] == "unknown"


def test_table_has_plain_names_and_json_keeps_the_released_ones():
    findings = check(relayed())
    console = Console(file=io.StringIO(), width=200)
    console.print(*render_findings(findings))
    assert "the history replays bit for bit" in console.file.getvalue()
    assert not re.search("tape|recipe", console.file.getvalue())
    keys = [one["promise"] for one in findings_as_json(findings)]
    assert keys == [
        "versions are contiguous",
        "epochs never go back",
        "rounds that were announced exist",
        "no contribution is in two recipes",
        "every accepted contribution is merged once, rejected, or pending at the head",
        "rows agree with recipes",
        "what relays handed over is at the broker",
        "tokens merged are the sum over the recipes",
        "no worker applies an older version after a newer one",
        "restarts are counted",
        "the tape replays bit by bit",
    ]
    assert [guarantee_of(key) for key in keys] == [one.guarantee for one in findings]
