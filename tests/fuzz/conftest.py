"""Fuzzing fixtures for parsers of untrusted input: a sample of each message type, and a mutator."""

import random
import struct
from collections.abc import Callable
from typing import Any, Final

import msgpack
import pytest

from isles.proto.messages import (
    MESSAGES,
    Accepted,
    Alive,
    AskHeads,
    AskHistory,
    AskStatus,
    AskSteps,
    AskVersion,
    BlobRef,
    ChangeRate,
    Checkpoint,
    Chunk,
    ClaimBest,
    Commit,
    Committed,
    Constrain,
    Contribution,
    Credit,
    Done,
    Error,
    Expired,
    Fenced,
    Fetch,
    Finish,
    Grant,
    Head,
    Heads,
    Hello,
    Hint,
    History,
    Init,
    Initialised,
    KeyInfo,
    Lane,
    LearnerInfo,
    Lease,
    Leased,
    Leave,
    Limits,
    List,
    Listing,
    LowerBudget,
    Merged,
    MergeInput,
    MergeRecord,
    Message,
    NewVersion,
    Offer,
    OtherRelease,
    Outscored,
    Pardon,
    Progress,
    RaiseBudget,
    Receipt,
    Rejected,
    Rejection,
    RelayAlive,
    RelayBeat,
    RelayFacts,
    Report,
    ReportInfo,
    RetryAfter,
    Row,
    RunState,
    Settle,
    Settled,
    Shards,
    ShardsLeased,
    Stale,
    Status,
    StepsGranted,
    Stored,
    Upload,
    VersionInfo,
    VersionReply,
    Welcome,
    pack,
)
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, RunRecord, SyncSettings

TOKEN: Final = "ab" * 8
ID: Final = ContributionId("us-1", 0, TOKEN, 3)
BLOB: Final = BlobRef(digest="5e" * 32, size_bytes=99)
ERROR_CHARACTERS_MAX: Final = 1000
"""Limit on an error message's length, so that a sender cannot control the size of a log line."""

EDGE_VALUES: Final[tuple[Any, ...]] = (
    None, True, False, -1, 0, 1, 2**31, 2**53, 2**63, 2**64 - 1, -(2**63), 0.5, -0.0, 1e308,
    float("nan"), float("inf"), float("-inf"),
    "", "us-2", "../../etc/passwd", "/", "..", "a\n", "a\0", "é", "\u202e", "x" * 65, "f" * 64, "F" * 64, "0" * 4097,
    b"", b"us-1", b"\xff\xfe", (), (0,), (None,) * 5, (1,) * 5000, {}, {"": 0}, {0: 0}, {-1: -1}, {None: None},
    {b"k": 1}, {"fragment": 0}, ("us-1", 0, TOKEN, 3), ("us-2", 4095, TOKEN, 2**53 - 1), ("us-1", 0, TOKEN),
    msgpack.Timestamp(0, 0), msgpack.ExtType(5, b"x"), "__class__", "isles.proto.messages:Hello", "os:system",
)  # fmt: skip
"""Values that replace valid ones."""


def _record() -> RunRecord:
    specs = [TensorSpec("a", (4,), "float32", "parameter"), TensorSpec("b", (3,), "float32", "parameter")]
    manifest = Manifest.build(specs, {}, 2)
    return RunRecord(
        run="trial",
        seed=1,
        sync=SyncSettings(num_fragments=2, max_staleness=4),
        budget=Budget(tokens=1000),
        manifest_digest=manifest.digest,
        manifest=manifest.to_text(),
        task="gpt",
        task_settings={"task.width": 32, "task.rate": 0.5, "task.name": "x", "task.on": True, "task.none": None},
        past_sync=(SyncSettings(num_fragments=2),),
    )


def _messages() -> tuple[Message, ...]:
    record = _record()
    contribution = Contribution(
        id=ID, base_version=1, blob=BLOB, codec="int4", tokens=9, steps=2, seconds=1.5, cursor={3: 4}
    )
    merge_input = MergeInput(id=ID, digest=BLOB.digest, base_version=1, tokens=9, steps=2, weight=0.5)
    merge_record = MergeRecord(ingredients=(merge_input,), fraction=0.5, merge_rule="mean", settings_digest="2" * 64)
    version = VersionInfo(
        fragment=0, version=2, parameters_digest="1" * 64, update=BLOB, parameters=BLOB, recipe=merge_record, epoch=1
    )
    row = Row(id=ID, state="merged", settled_in=2, cursor={3: 4}, tokens=9)
    learner = LearnerInfo(learner="us-1", region="us", incarnation=TOKEN, is_live=True, last_seen_unix=1.0)
    report = ReportInfo(seq=1, name="loss", value=-1.5, versions={0: 2}, reporter="eval", unix=1.0)
    return (
        Hello(role="worker", id="us-1", incarnation=TOKEN, stated={"sync.interval_steps": 4}, run="trial"),
        Welcome(
            new_session=TOKEN, broker_incarnation=TOKEN, seq=4, limits=Limits(), run_record=record,
            heads=(Head(fragment=0, version=2),), rows=(row,), shards={3: 4},
        ),
        Init(run_record=record, versions=(version,)),
        Initialised(is_mine=True),
        Progress(steps=4, tokens=40, step_seconds=0.25),
        Alive(typical_step_seconds=0.5, run_state=RunState(budget=Budget(rounds=9), final_versions=(4, 5))),
        Leave(),
        Offer(contribution=contribution),
        Grant(transfer=1, offset=0, credit_chunks=8),
        Accepted(id=ID),
        Expired(id=ID, head=9),
        Merged(id=ID, version=2),
        Rejected(id=ID, reason="norm"),
        Fenced(epoch=3),
        RetryAfter(seconds=1.0, reason="full"),
        Upload(blob=BLOB),
        Stored(digest=BLOB.digest),
        Chunk(transfer=1, offset=0),
        Credit(transfer=1, offset=99),
        Fetch(transfer=1, digest=BLOB.digest),
        AskVersion(fragment=0, base_version=1),
        VersionReply(head=version, updates=(BLOB,), snapshot=version, row=row),
        NewVersion(head=version, updates=(BLOB,), sent_at=1.5, recipients={TOKEN: row}),
        AskHeads(),
        Heads(broker_incarnation=TOKEN, seq=4, heads=(Head(fragment=0, version=2),), rows=(row,)),
        AskHistory(fragment=0, first=1),
        History(versions=(version,)),
        Lease(fragments=(0, 1)),
        Leased(epochs={0: 1}, lease_seconds=3.0),
        List(fragment=0),
        Listing(head=version, pending=(contribution,), learners=(learner,), checkpoint=version, budget=record.budget),
        Settle(fragment=0, epoch=1, rejections=(Rejection(id=ID, reason="norm", kind="norm"),)),
        Settled(fragment=0),
        Commit(
            commit_id=TOKEN, fragment=0, epoch=1, base_version=1, parameters_digest="1" * 64, update=BLOB,
            recipe=merge_record,
        ),
        Committed(fragment=0, version=2),
        Stale(fragment=0, head=2),
        Checkpoint(fragment=0, epoch=1, version=2, parameters=BLOB, momentum=BLOB),
        Shards(num_wanted=4, returned={3: 4}),
        ShardsLeased(shards={3: 4}),
        AskSteps(serial=1, count=8, multiple=4, done=3, lead_max=64, end=100, rate_share=0.5),
        StepsGranted(first=3, end=12, lane=Lane(first=16, end=100, width=16, period=32)),
        Report(name="loss", value=1.5, versions={0: 2}),
        Done(),
        AskStatus(wants_record=True),
        Status(
            run="trial", broker_incarnation=TOKEN, uptime_seconds=1.0, progress=0.5, learners=(learner,),
            fragments=(version,), reports=(report,), num_pending={0: 1}, run_record=record,
        ),
        Pardon(learner="us-1"),
        LowerBudget(cooldown=0.1),
        Constrain(final_versions=(1, 1)),
        ChangeRate(learning_rate=0.001),
        Finish(),
        ClaimBest(metric="min score", score=0.5),
        Outscored(),
        RaiseBudget(budget=Budget(tokens=2000)),
        OtherRelease(release="0.1.0", role="worker", id="us-1", region="us"),
        Receipt(request=1, id=contribution.id),
        RelayBeat(facts=RelayFacts(region="us", num_waiting=2, waiting_bytes=4096), keys_digest="5e" * 32),
        RelayAlive(keys_digest="5e" * 32, keys=(KeyInfo(name="us-1", role="worker", public="0" * 40),)),
        Hint(broker_incarnation=TOKEN, seq=5, kind="version", version=2),
        Error(code="denied", text="no"),
    )  # fmt: skip


SAMPLE_MESSAGES: Final = _messages()
assert {type(message) for message in SAMPLE_MESSAGES} == set(MESSAGES.values())


class Mutator:
    """Mutates values and bytes, deterministically for a seed."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)

    def mutate_tree(self, tree: Any) -> Any:
        """Return the tree with one value replaced, removed or repeated."""
        rng = self.rng
        if isinstance(tree, dict) and tree and rng.random() < 0.85:
            key = rng.choice(list(tree))
            rest = {other: value for other, value in tree.items() if other != key}
            match rng.randrange(8):
                case 0:
                    return rest
                case 1:
                    return {**tree, self._edge_key(): rng.choice(EDGE_VALUES)}
            return {**rest, key: self.mutate_tree(tree[key])}
        if type(tree) in (list, tuple) and tree and rng.random() < 0.85:
            position = rng.randrange(len(tree))
            items = list(tree)
            match rng.randrange(8):
                case 0:
                    del items[position]
                case 1 if len(items) < 50:
                    items *= rng.choice((2, 5, 500))
                case _:
                    items[position] = self.mutate_tree(items[position])
            return type(tree)(items)
        return rng.choice(EDGE_VALUES)

    def _edge_key(self) -> Any:
        key = self.rng.choice(EDGE_VALUES)
        return repr(key)[:50] if isinstance(key, dict | list | float) or key is None else key

    def mutate_bytes(self, data: bytes) -> bytes:
        """Return the bytes with parts flipped, deleted, duplicated or replaced by a false length prefix."""
        rng, mutated = self.rng, bytearray(data)
        for _ in range(rng.choice((1, 1, 1, 3, 20))):
            position = rng.randrange(len(mutated) + 1)
            match rng.randrange(6):
                case 0:
                    del mutated[position : position + rng.choice((1, 4, 1 << 20))]
                case 1:
                    mutated[position:position] = rng.randbytes(rng.choice((1, 4, 40)))
                case 2:
                    false_length = rng.choice((0, 1, 2**16 - 1, 2**31, 2**32 - 1))
                    mutated[position : position + 5] = bytes((rng.randrange(0xC0, 0xE0),)) + struct.pack(
                        ">I", false_length
                    )
                case 3:
                    mutated[position:position] = mutated[rng.randrange(len(mutated) + 1) :][:64]
                case 4 if position < len(mutated):
                    mutated[position] ^= 1 << rng.randrange(8)
                case _ if position < len(mutated):
                    mutated[position] = rng.randrange(256)
        return bytes(mutated)

    def mutate_message(self, message: Message) -> bytes:
        """Return a mutated message header, which may still be valid."""
        tag, fields = msgpack.unpackb(pack(message), use_list=False, strict_map_key=False)
        tree: Any = (tag, fields)
        for _ in range(self.rng.choice((0, 1, 1, 2, 4))):
            tree = self.mutate_tree(tree)
        try:
            packed: bytes = msgpack.packb(tree)
        except TypeError, ValueError:  # a key that msgpack cannot pack
            packed = pack(message)
        return self.mutate_bytes(packed) if self.rng.random() < 0.4 else packed


@pytest.fixture
def make_mutator() -> Callable[[int], Mutator]:
    """Return a factory of seeded mutators."""
    return Mutator


@pytest.fixture
def sample_messages() -> tuple[Message, ...]:
    """One message of each type."""
    return SAMPLE_MESSAGES


@pytest.fixture
def run_record() -> RunRecord:
    return _record()


@pytest.fixture
def check_error_text() -> Callable[[Exception], None]:
    """Return a check that an error message is one short line."""

    def check(error: Exception) -> None:
        text = str(error)
        assert 0 < len(text) <= ERROR_CHARACTERS_MAX, repr(text)
        assert len(text.splitlines()) == 1, repr(text)

    return check
