"""Golden messages: bytes written by earlier releases must keep their meaning."""

import json
from pathlib import Path

import msgpack
import pytest

from isles.proto.messages import (
    MESSAGES,
    UNUSED_REASON,
    Accepted,
    Alive,
    AskStatus,
    AskSteps,
    AskVersion,
    BlobRef,
    Checkpoint,
    Chunk,
    ClaimBest,
    Commit,
    Constrain,
    Contribution,
    Credit,
    Draws,
    Error,
    Fetch,
    Grant,
    Hello,
    Hint,
    KeyInfo,
    LearnerStats,
    Lease,
    LogBatch,
    LogLine,
    LowerBudget,
    MergeInput,
    MergeRecord,
    Message,
    NewVersion,
    Offer,
    OtherRelease,
    Outscored,
    Pardon,
    ProcessReport,
    Progress,
    Proof,
    RaiseBudget,
    Receipt,
    Rejected,
    Rejection,
    RelayAlive,
    RelayBeat,
    RelayFacts,
    Row,
    RunState,
    ScreeningStats,
    Settle,
    ShardGroup,
    Shards,
    Status,
    StepsGranted,
    SyncChoices,
    SyncCosts,
    Versioned,
    VersionInfo,
    VersionReply,
    WarningInfo,
    pack,
    unpack,
)
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import Budget
from isles.proto.run.release import RELEASE, UNSTATED

ID = ContributionId("us-0", 3, "0123456789abcdef", 17)
BLOB = BlobRef(digest="5e" * 32, size_bytes=99)
CRASH = LogLine(level="error", event="child.died", text="exit code 1", traceback="line 1", is_crash=True)
LOGS = LogBatch(number=2, lines=(CRASH,), num_dropped=3, is_home=True)
HEAD = VersionInfo(fragment=3, version=5, parameters_digest="7a" * 32, tokens_total=4096)
MERGED = Row(id=ID, state="merged", settled_in=5)
CHOICES = SyncChoices(interval_steps=24, interval_limit="link", codec="step1", merge_rule="rda", decay_lengthening=2.0)

MESSAGES_BY_NAME: dict[str, Message] = {
    "ask_status_logs": AskStatus(process=ProcessReport(role="worker"), supervisor="ab", logs=LOGS),
    "relay_beat_logs": RelayBeat(logs=LOGS),
    "status_shared_data": Status(
        run="main", broker_incarnation="cc" * 8, uptime_seconds=1.0, progress=0.0, has_private_data=False
    ),
    "status_named": Status(run="main", broker_incarnation="cc" * 8, uptime_seconds=1.0, progress=0.0, name="second"),
    "status_remedy": Status(
        run="main",
        broker_incarnation="cc" * 8,
        uptime_seconds=1.0,
        progress=0.0,
        warnings=(WarningInfo(name="store.filling", text="Full. Free it.", since_unix=1.0, remedy="Free it."),),
    ),
    "shards_in_groups": Shards(
        num_wanted=3,
        num_shards=20,
        groups=(ShardGroup(first=0, end=8, num_wanted=1), ShardGroup(first=8, end=20, num_wanted=2, pass_length=64)),
    ),
    "ask_steps": AskSteps(request=2, serial=3, count=8, multiple=4, done=96, lead_max=512, end=999, rate_share=0.5),
    "claim_best": ClaimBest(request=2, metric="max accuracy", score=-0.5),
    "outscored": Outscored(request=2),
    "steps_granted": StepsGranted(request=2, first=104, end=112, peer_rate_share=0.25),
    "constrain": Constrain(request=2, final_versions=(17, 16)),
    "ask_status": AskStatus(request=1, reports_after=7),
    "ask_status_newest": AskStatus(request=1, wants_newest=True),
    "hello": Hello(request=1, role="worker", id="us-0", incarnation="0123456789abcdef", region="us"),
    "hello_given": Hello(
        request=1, role="worker", id="", incarnation="0123456789abcdef", store="ee" * 8, rejoin="dd" * 16
    ),
    "receipt": Receipt(request=3, id=ID),
    "relay_beat": RelayBeat(
        request=2,
        session="aa" * 8,
        facts=RelayFacts(region="us", num_clients=3, num_waiting=2, waiting_bytes=4096, round_trip_seconds=0.08),
        keys_digest="5e" * 32,
    ),
    "relay_alive": RelayAlive(
        request=2, keys_digest="5e" * 32, keys=(KeyInfo(name="us-1", role="worker", public="0" * 40),)
    ),
    "hello_with_proof": Hello(
        role="worker", id="us-1", incarnation="aa" * 8, proof=Proof(public="0" * 40, tags=("5e" * 32,))
    ),
    "pardon": Pardon(request=8, session="aa" * 8, learner="us-0"),
    "progress": Progress(request=2, session="aa" * 8, steps=24, tokens=4096, step_seconds=0.25),
    "offer": Offer(
        request=3,
        session="aa" * 8,
        contribution=Contribution(
            id=ID,
            base_version=4,
            blob=BLOB,
            codec="int4",
            tokens=4096,
            steps=24,
            seconds=1.5,
            cursor={7: 12},
        ),
    ),
    "grant": Grant(request=3, transfer=8, offset=1 << 20, credit_chunks=8),
    "accepted": Accepted(request=3, id=ID),
    "chunk": Chunk(session="aa" * 8, transfer=8, offset=1 << 20),
    "credit": Credit(transfer=8, offset=1 << 21),
    "fetch": Fetch(request=9, session="aa" * 8, transfer=9, digest="5e" * 32),
    "fetch_sized": Fetch(request=9, session="aa" * 8, transfer=9, digest="5e" * 32, size_bytes=4096),
    "ask_version": AskVersion(request=4, session="aa" * 8, fragment=3, base_version=4),
    "version_reply": VersionReply(
        request=4,
        head=VersionInfo(fragment=3, version=5, epoch=1, parameters_digest="7a" * 32, tokens_total=4096, update=BLOB),
        updates=(BLOB,),
        row=Row(id=ID, state="merged", settled_in=5, cursor={7: 12}, tokens=4096),
    ),
    "lease": Lease(request=5, session="bb" * 8, fragments=(0, 1)),
    "checkpoint": Checkpoint(
        request=7, session="bb" * 8, fragment=3, epoch=2, version=16, parameters=BLOB, momentum=BLOB
    ),
    "hint": Hint(broker_incarnation="cc" * 8, seq=812, kind="version", fragment=3, version=17),
    "error": Error(request=6, code="conflict", text="no"),
    "alive": Alive(request=2, typical_step_seconds=0.25, has_lost_shards=True),
    "alive_final": Alive(
        request=2, run_state=RunState(budget=Budget(tokens=4096), is_finished=True, final_versions=(17, 16))
    ),
    "progress_drained": Progress(request=2, session="aa" * 8, steps=24, is_draining=True, is_drained=True),
    "rejected_unused": Rejected(request=3, id=ID, reason=UNUSED_REASON),
    "raise_budget": RaiseBudget(request=8, session="aa" * 8, budget=Budget(rounds=200)),
    "settle": Settle(
        request=8,
        session="bb" * 8,
        fragment=3,
        epoch=2,
        rejections=(Rejection(id=ID, reason="too far", kind="norm"),),
    ),
    "commit": Commit(
        request=9,
        session="bb" * 8,
        commit_id="dd" * 8,
        fragment=3,
        epoch=2,
        base_version=16,
        parameters_digest="7a" * 32,
        update=BLOB,
        recipe=MergeRecord(
            ingredients=(
                MergeInput(
                    id=ID, digest="5e" * 32, base_version=15, tokens=4096, steps=24, weight=2.0, clip=0.5, size_bytes=99
                ),
            ),
            fraction=0.25,
            merge_rule="mean",
            settings_digest="9c" * 32,
            conduct=ScreeningStats(
                habits=(
                    LearnerStats(learner="us-0", version=17, norm=0.5, steps=24, weight=2.0, rate=4096.0, tokens=8192),
                ),
                usual_tokens=1024.0,
                seen_unix=1e9,
            ),
        ),
    ),
    "lower_budget": LowerBudget(request=3, cooldown=0.1),
    "version_reply_choices": VersionReply(request=4, head=HEAD, updates=(BLOB,), choices=CHOICES),
    "new_version": NewVersion(
        head=HEAD,
        updates=(BLOB,),
        row=MERGED,
        choices=CHOICES,
        sent_at=1.5,
        run_state=RunState(budget=Budget(rounds=9)),
    ),
    "new_version_to_relay": NewVersion(head=HEAD, updates=(BLOB,), recipients={"aa" * 8: MERGED, "bb" * 8: None}),
    "new_version_from_relay": NewVersion(head=HEAD, updates=(BLOB,), is_at_relay=True),
    "hint_request": Hint(broker_incarnation="cc" * 8, seq=812, kind="request", fragment=3, version=17, learner="us-0"),
    "alive_timed": Alive(request=2, sent_at=1.5),
    "progress_costs_and_draws": Progress(request=2, costs=SyncCosts(round_trips=2), draws=Draws()),
}

TAGS = {
    1: "Hello", 2: "Welcome", 3: "Init", 4: "Initialised", 5: "Progress", 6: "Alive", 7: "Leave",
    10: "Offer", 11: "Grant", 12: "Accepted", 13: "Expired", 14: "Merged", 15: "Rejected", 16: "Fenced",
    17: "RetryAfter", 18: "Upload", 19: "Stored", 20: "Chunk", 21: "Credit", 22: "Fetch",
    30: "AskVersion", 31: "VersionReply", 32: "AskHeads", 33: "Heads", 34: "AskHistory", 35: "History",
    40: "Lease", 41: "Leased", 42: "List", 43: "Listing", 44: "Settle", 45: "Settled",
    46: "Commit", 47: "Committed", 48: "Stale", 49: "Checkpoint",
    50: "Shards", 51: "ShardsLeased", 52: "Report", 53: "Done", 54: "AskStatus", 55: "Status", 56: "Pardon",
    57: "RaiseBudget", 59: "ChangeRate", 62: "Finish", 64: "LowerBudget", 65: "OtherRelease",
    66: "AskSteps", 67: "StepsGranted", 68: "NewVersion", 73: "ClaimBest", 74: "Outscored",
    60: "Hint", 61: "Error", 70: "Receipt", 71: "RelayBeat", 72: "RelayAlive", 80: "Constrain",
}  # fmt: skip
RETIRED_TAGS = {58, 63}


GOLDEN: dict[str, str] = json.loads((Path(__file__).parent / "golden_vectors.json").read_text())
"""Name -> header bytes in hexadecimal."""
VERSIONED = [name for name, message in MESSAGES_BY_NAME.items() if isinstance(message, Versioned)]
"""Their golden bytes are from before messages stated a release."""
UNVERSIONED = [name for name in MESSAGES_BY_NAME if name not in VERSIONED]
SENDERS = {
    "hello": {"role": "worker", "id": "us-0", "region": "us"},
    "hello_given": {"role": "worker", "region": "local"},
    "hello_more_features": {"role": "worker", "id": "us-1", "region": "local"},
    "hello_with_proof": {"role": "worker", "id": "us-1", "region": "local"},
    "ask_status_logs": {"role": "worker", "region": "local"},
}


@pytest.mark.parametrize("name", UNVERSIONED)
def test_message_packs_to_golden_bytes(name: str) -> None:
    assert pack(MESSAGES_BY_NAME[name]).hex() == GOLDEN[name]


@pytest.mark.parametrize("name", UNVERSIONED)
def test_golden_bytes_unpack_to_message(name: str) -> None:
    assert unpack(bytes.fromhex(GOLDEN[name])) == MESSAGES_BY_NAME[name]


@pytest.mark.parametrize("name", sorted(GOLDEN.keys() - UNVERSIONED))
def test_golden_bytes_without_a_release_unpack_to_their_sender(name: str) -> None:
    header = bytes.fromhex(GOLDEN[name])
    request = msgpack.unpackb(header)[1].get("request", 0)
    assert unpack(header) == OtherRelease(request=request, release=UNSTATED, **SENDERS.get(name, {}))


@pytest.mark.parametrize("name", VERSIONED)
def test_a_versioned_message_adds_only_its_release_to_the_golden_fields(name: str) -> None:
    message = MESSAGES_BY_NAME[name]
    tag, fields = msgpack.unpackb(bytes.fromhex(GOLDEN[name]))
    assert msgpack.unpackb(pack(message)) == [tag, fields | {"release": RELEASE}]
    assert unpack(pack(message)) == message


def test_tags_are_unchanged() -> None:
    assert {tag: cls.__name__ for tag, cls in MESSAGES.items()} == TAGS
    assert RETIRED_TAGS.isdisjoint(MESSAGES)
