"""Screening of one hostile learner among honest ones, with a real broker and outer, including failover and replay."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from isles.outer.replay import Replay, find_replay_range
from isles.outer.rounds.events import Merge, Plan
from isles.outer.service import Outer
from isles.proto.codec import decode, encode
from isles.proto.codec.frame import pack
from isles.proto.codec.registry import codec_named
from isles.proto.messages import COUNT_MAX, AskHistory, BlobRef, History, Message, Progress, VersionInfo
from isles.proto.run.record import SyncSettings

pytestmark = pytest.mark.long

Vector = npt.NDArray[np.float32]

HONEST = ("a", "b", "c", "d")
HOSTILE = "mallory"
HONEST_NORM = 0.2
"""Approximate L2 norm of an honest delta: 700 values of about 0.01."""


@pytest.fixture
def sync(request: pytest.FixtureRequest) -> SyncSettings:
    given = getattr(request, "param", "mean")
    settings = {"merge_rule": given} if isinstance(given, str) else given
    return SyncSettings(num_fragments=2, codec_up="fp32", codec_down="int4", grace_max_seconds=0.1, **settings)


BOTH_RULES = pytest.mark.parametrize("sync", ["mean", "rda"], indirect=True)


@pytest.fixture
def hostile(cluster: Any) -> Any:
    """A hostile learner beside four honest ones. All five are in `cluster.by_name`."""
    for name in HONEST[2:]:
        cluster.learner(name)
    mallory = cluster.learner(HOSTILE)
    cluster.by_name = {client.name: client for client in cluster.clients if client.name in (*HONEST, HOSTILE)}
    return mallory


def contribute_honestly(cluster: Any, names: tuple[str, ...] = HONEST, **fields: Any) -> None:
    for name in names:
        learner = cluster.by_name[name]
        learner.contribute(cluster.delta(100 * learner.number + sorted(cluster.by_name).index(name)), **fields)


def settled(cluster: Any, *names: str) -> bool:
    return all(cluster.by_name[name].row().state != "pending" for name in names)


def run_round(cluster: Any, contribute: Callable[[], None], names: tuple[str, ...] = (*HONEST, HOSTILE)) -> None:
    """Run one round whose contributions are all pending before an outer sees any."""
    cluster.outers, outers = [], cluster.outers
    contribute()
    cluster.outers = outers
    cluster.until(lambda: settled(cluster, *names))


def moved(cluster: Any) -> float:
    """Return the L2 norm of the total change of fragment 0."""
    learner = cluster.by_name["a"]
    total = np.zeros(cluster.manifest.fragments[0].num_values, np.float32)
    for info in learner.history()[1:]:
        total += decode(learner.fetch(info.update), num_values=total.size)
    return float(np.linalg.norm(total))


def raw_fp32(vector: Vector) -> bytes:
    """Encode as fp32 without the encoder's checks."""
    planes = np.ascontiguousarray(vector.view(np.uint8).reshape(-1, 4).T)
    return pack(codec_named("fp32"), num_values=vector.size, scale_exponent=0, raw=planes.tobytes())


def payloads(cluster: Any) -> dict[str, Vector | bytes]:
    delta = cluster.delta(7)
    nan, infinite = delta.copy(), delta.copy()
    nan[3], infinite[-1] = np.nan, -np.inf
    valid = encode("fp32", delta)
    return {
        "NaN": raw_fp32(nan),
        "infinity": raw_fp32(infinite),
        "scaled x100": delta * np.float32(100),
        "as large as single precision": np.full(delta.size, 3e38, np.float32),
        "of another fragment": cluster.delta(7, fragment=1)[:-1],
        "another codec": encode("int8", delta),
        "cut short": valid[:-9],
        "a flipped bit": valid[:40] + bytes([valid[40] ^ 1]) + valid[41:],
        "no payload": b"x" * 900,
    }


REJECTED = {
    "NaN": "is not finite",
    "infinity": "is not finite",
    "scaled x100": "times the baseline for 10 steps",
    "as large as single precision": "times the baseline for 10 steps",
    "of another fragment": "values",
    "another codec": "codec int8",
    "cut short": "payload",
    "a flipped bit": "payload",
    "no payload": "its magic number is wrong",
}


@pytest.mark.parametrize("case", REJECTED)
def test_invalid_delta_is_rejected_with_its_reason(case: str, cluster: Any, hostile: Any) -> None:
    cluster.outer("first")

    def contribute() -> None:
        contribute_honestly(cluster)
        hostile.contribute(payloads(cluster)[case])

    run_round(cluster, contribute)
    row = hostile.row()
    assert row.state == "rejected"
    assert row.reason.startswith("worker mallory, fragment 0: ")
    assert REJECTED[case] in row.reason
    assert [cluster.by_name[name].row().state for name in HONEST] == ["merged"] * 4
    [logged] = [fields for _, event, fields in cluster.broker_logger.records if event == "contribution.rejected"]
    assert (logged["learner"], logged["fragment"], logged["reason"]) == (HOSTILE, 0, row.reason)
    assert moved(cluster) < 2 * HONEST_NORM


@BOTH_RULES
def test_large_delta_is_clipped_and_logged(cluster: Any, hostile: Any) -> None:
    _, logger, _ = cluster.outer("first")

    def contribute() -> None:
        contribute_honestly(cluster)
        hostile.contribute(cluster.delta(7) * np.float32(10))

    run_round(cluster, contribute)
    clips = clip_factors(hostile.history()[-1])
    assert clips[HOSTILE] == pytest.approx(0.3, rel=0.2)
    assert [clips[name] for name in HONEST] == [1.0] * 4
    [logged] = [fields for _, event, fields in logger.records if event == "contribution.clipped"]
    assert (logged["learner"], logged["version"], logged["factor"]) == (HOSTILE, 1, clips[HOSTILE])


def test_opposing_delta_is_rejected(cluster: Any, hostile: Any) -> None:
    cluster.outer("first", max_negative_cosine=0.25)
    common = cluster.delta(1000)

    def contribute() -> None:
        for number, name in enumerate(HONEST):
            cluster.by_name[name].contribute(common + cluster.delta(number))
        hostile.contribute(-common + cluster.delta(7))

    run_round(cluster, contribute)
    assert hostile.row().state == "rejected"
    assert "opposes the others in the round, with a cosine of -0." in hostile.row().reason
    assert [cluster.by_name[name].row().state for name in HONEST] == ["merged"] * 4


def test_implausible_token_count_is_rejected(cluster: Any, hostile: Any) -> None:
    cluster.outer("first")

    def contribute() -> None:
        contribute_honestly(cluster)
        hostile.contribute(cluster.delta(7), tokens=10**12)

    run_round(cluster, contribute)
    assert hostile.row().state == "rejected"
    assert "times the median throughput" in hostile.row().reason
    assert hostile.history()[-1].tokens_total == 400


@pytest.mark.parametrize(
    "reported",
    [
        {"tokens": 3000, "seconds": 30.0},
        {"tokens": 3000, "seconds": 30.0, "steps": 1},
        {"tokens": 100, "seconds": 0.0, "steps": 1},
        {"tokens": 3000, "seconds": 1e300, "steps": COUNT_MAX},
        {"tokens": 3000, "seconds": 1e-300, "steps": 1},
    ],
)
def test_reported_work_weighs_at_most_four_honest_learners(
    reported: dict[str, Any], cluster: Any, hostile: Any
) -> None:
    cluster.outer("first")

    def contribute() -> None:
        contribute_honestly(cluster)
        hostile.contribute(cluster.delta(7), **reported)

    run_round(cluster, contribute)
    weights = {one.id.learner: one.weight for one in hostile.history()[-1].recipe.ingredients}
    assert weights[HOSTILE] <= 4 * weights["a"]


def test_inflated_rate_does_not_shrink_the_steps_of_others(cluster: Any, hostile: Any) -> None:
    for tokens in (10**14, 2 * 10**14):
        hostile.ask(Progress(steps=10, tokens=tokens, step_seconds=0.1), Message)
        cluster.run(1.0)
    for name in HONEST:
        cluster.by_name[name].progress()
    cluster.outer("first")
    run_round(cluster, lambda: contribute_honestly(cluster), HONEST)
    assert hostile.history()[-1].recipe.fraction >= 4 / 8


class BrokerHistory:
    """Reads a running broker's version history for a replay."""

    def __init__(self, learner: Any) -> None:
        self.learner = learner

    def versions(self, fragment: int, first: int, num_max: int) -> Sequence[VersionInfo]:
        return self.learner.ask(AskHistory(fragment=fragment, first=first, num_max=num_max), History).versions

    def read(self, blob: BlobRef, *, bytes_max: int) -> bytes:
        return self.learner.fetch(blob)


@BOTH_RULES
def test_versions_with_clipped_deltas_replay_to_the_bit(cluster: Any, hostile: Any) -> None:
    cluster.outer("first")
    factors = (10, 10, 1, 10)  # three consecutive clips would cause a rejection
    for turn, factor in enumerate(factors):

        def contribute(turn: int = turn, factor: int = factor) -> None:
            contribute_honestly(cluster)
            hostile.contribute(cluster.delta(turn) * np.float32(factor))

        run_round(cluster, contribute)
    versions = hostile.history()
    assert [clip_factors(info)[HOSTILE] < 1 for info in versions[1:]] == [factor > 1 for factor in factors]
    history = BrokerHistory(hostile)
    replayed = Replay(history, cluster.record).run(find_replay_range(history, 0))
    assert (replayed.last, replayed.difference) == (4, None)


@pytest.mark.parametrize("sync", [{"bounded_influence": True, "outer_momentum": 0.0}], indirect=True)
def test_a_bounded_version_counts_credited_tokens_and_replays_to_the_bit(cluster: Any, hostile: Any) -> None:
    cluster.outer("first")

    def contribute() -> None:
        contribute_honestly(cluster)
        hostile.contribute(cluster.delta(7) * np.float32(10), tokens=3000, steps=300, seconds=30.0)

    run_round(cluster, contribute)
    assert hostile.history()[-1].tokens_total == 4 * 100 + 125
    assert moved(cluster) < 1.5 * HONEST_NORM
    history = BrokerHistory(hostile)
    replayed = Replay(history, cluster.record).run(find_replay_range(history, 0))
    assert (replayed.last, replayed.difference) == (1, None)


def clip_factors(info: VersionInfo) -> dict[str, float]:
    assert info.recipe is not None
    return {one.id.learner: one.clip for one in info.recipe.ingredients}


def test_screening_decisions_are_the_same_after_failover(cluster: Any, hostile: Any) -> None:
    """The first outer is frozen during its merge, so only the second one commits."""
    first, _, jobs = cluster.outer("first")
    run_round(cluster, lambda: contribute_honestly(cluster, (*HONEST, HOSTILE)))
    plans = watch_plans(first)

    def contribute() -> None:
        contribute_honestly(cluster, base_version=1)
        hostile.contribute(cluster.delta(7) * np.float32(20), tokens=3000, seconds=30.0, base_version=1)

    cluster.outers, outers = [], cluster.outers
    contribute()
    jobs.is_holding = True
    cluster.outers = outers
    cluster.until(lambda: jobs.num_held > 0)
    cluster.outers.remove(first)
    cluster.outer("second")
    cluster.until(lambda: settled(cluster, *HONEST, HOSTILE))
    [abandoned] = [plan for plan in plans if plan.fragment == 0 and plan.head.version == 1]
    committed = hostile.history()[-1].recipe
    assert clip_factors(hostile.history()[-1])[HOSTILE] < 0.3
    assert committed.ingredients == abandoned.recipe.ingredients
    assert committed.conduct.habits == abandoned.recipe.conduct.habits


def watch_plans(outer: Outer) -> list[Plan]:
    """Return a list that collects an outer's merge plans from now on."""
    plans: list[Plan] = []
    for driver in outer._drivers:
        handle = driver.rounds.handle

        def spy(event: Any, now: float, handle: Any = handle) -> Any:
            instructions = handle(event, now)
            plans.extend(instruction.plan for instruction in instructions if isinstance(instruction, Merge))
            return instructions

        driver.rounds.handle = spy  # type: ignore[method-assign]
    return plans
