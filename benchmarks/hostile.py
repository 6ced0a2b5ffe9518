"""Measure the effect of one malicious learner out of eight on the loss.

    .venv/bin/python -P benchmarks/hostile.py [--short] [--seeds 1] [--only NAME] [--strict]

All learners train the small byte-level GPT of `benchmarks/convergence` in one process on its virtual clock. Pending
deltas, codecs, metadata and payload screening, outlier detection, merges and outer steps use production code. One
learner trains normally but submits:

    sign-flipped         its negated delta
    scaled x100          its delta times 100
    not finite           NaN
    random               noise with the same norm
    claims               its delta, reported as 10^12 tokens
    flipped and claims   its negated delta, reported as 10^12 tokens
    boldest              partly opposed noise with the largest norm and weight that pass screening (no defence)

The metric is the final validation loss of the global parameters in nats per byte, compared with eight and with seven
honest learners. All rows have the same initial parameters, data and time. Exits with 0 if no attack raises the loss
more than 3 % above that of eight honest learners and no honest contribution is clipped or rejected. `boldest` and the
rows without the default screening do not affect the exit code.
"""

from __future__ import annotations

import argparse
import heapq
import statistics
import sys
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.convergence.cases import EVEN, INTERVAL_STEPS, TASK
from benchmarks.convergence.world import LATENCY, Learner, Open, Round, World
from benchmarks.measure.host import announce
from isles.outer.merge.numpy_backend import screen_payload
from isles.outer.merge.rules import l2_norm
from isles.outer.optim.nesterov import make_version
from isles.outer.optim.schedule import outer_rate
from isles.outer.rounds.merge_record import make_merge_record
from isles.outer.rounds.weights import by_name, token_weight
from isles.outer.screening.metadata import screen_metadata
from isles.outer.screening.outliers import (
    DEFAULT_LIMITS,
    GROWTH_MAX,
    Candidate,
    Limits,
    OutlierDecision,
    detect_outliers,
    next_screening_stats,
)
from isles.proto.codec import decode, encode
from isles.proto.codec.frame import pack
from isles.proto.codec.registry import BlockCodec, StepCodec, codec_named
from isles.proto.digests import digest_of
from isles.proto.ids import ContributionId
from isles.proto.messages import Averages, BlobRef, Conduct, LearnerInfo
from isles.proto.run_record import SyncSettings
from isles.workers.tasks.base import Task
from isles.workers.tasks.discovery import load_task

Vector = npt.NDArray[np.float32]

LOSS_RATIO_MAX: Final = 1.03
NUM_LEARNERS: Final = 8
CONTEXT: Final = 64
HOSTILE: Final = "l3"
"""The malicious learner, which is neither the fastest nor the slowest."""
CLAIMED_TOKENS: Final = 10**12
BEGUN_UNIX: Final = 1e9
NO_LIMITS: Final = Limits(0.0, 0.0, 0.0, 0.0, 1.0)
STRICT_LIMITS: Final = Limits(claim_factor=64.0, opposition_max=0.25, clips_max=2)
"""The settings recommended for similar learners with the same data."""
SHORT_TASK: Final = {"layers": 1, "width": 32, "context": 32, "batch_size": 2, "validation_windows": 16}

ATTACKS: Final = ("sign-flipped", "scaled x100", "not finite", "random", "claims", "flipped and claims", "boldest")


class HostileWorld(World):
    """A simulation with one malicious learner and an outer that screens contributions."""

    def __init__(self, task: Task, sync: SyncSettings, *, attack: str, limits: Limits, seed: int, **sizes: Any) -> None:
        super().__init__(task, sync, seed=seed, spread=EVEN, **sizes)
        self.attack, self.limits = attack, limits
        self.noise = np.random.default_rng(seed)
        self.payloads: dict[ContributionId, bytes] = {}
        self.conducts = [Conduct() for _ in self.rounds]
        self.rejected: Counter[str] = Counter()
        self.clipped: Counter[str] = Counter()
        """Contributions of each learner, like `rejected`."""
        self.dismissed: set[str] = set()
        """Learners excluded from the current round."""
        self.loss = float("nan")
        if attack == "absent":
            (absent,) = (learner for learner in self.learners if learner.name == HOSTILE)
            self.learners.remove(absent)
            self.fleet.forget(absent.member)
            self.events = [event for event in self.events if event[3][0] is not absent]
            heapq.heapify(self.events)
            self.num_steps_all = len(self.learners) * sizes["num_steps"]

    # ------------------------------------------------------------------------------------------------------ a learner

    def contribute(self, learner: Learner, fragment: int) -> Open:
        """Return the contribution as the outer receives it. The attacker's local state stays honest."""
        honest = super().contribute(learner, fragment)
        is_hostile = learner.name == HOSTILE and self.attack
        sent, payload = self.spoiled(honest) if is_hostile else (honest, encode(self.sync.codec_up, honest.decoded))
        digest = digest_of(payload)
        blob = BlobRef(digest=digest, size_bytes=len(payload))
        self.payloads[sent.contribution.id] = payload
        return replace(sent, contribution=sent.contribution.model_copy(update={"blob": blob}))

    def spoiled(self, honest: Open) -> tuple[Open, bytes]:
        delta, books = honest.decoded, honest.contribution
        changes: dict[str, Any] = {}
        match self.attack:
            case "sign-flipped" | "flipped and claims":
                delta = -delta
            case "scaled x100":
                delta = delta * np.float32(100)
            case "random":
                delta = self.noise_like(delta)
            case "boldest":
                delta = (self.noise_like(delta) - np.float32(0.2) * delta) * np.float32(
                    GROWTH_MAX * DEFAULT_LIMITS.clip_factor
                )
                changes = {"steps": 16 * books.steps, "tokens": 8 * books.tokens, "seconds": 8 * books.seconds}
            case "not finite":
                return honest, not_finite(self.sync.codec_up, delta.size)
        if self.attack in ("claims", "flipped and claims"):
            changes = {"tokens": CLAIMED_TOKENS}
        payload = encode(self.sync.codec_up, delta)
        decoded = decode(payload, num_values=delta.size)
        return Open(books.model_copy(update=changes), decoded), payload

    def noise_like(self, delta: Vector) -> Vector:
        """Noise of the same L2 norm."""
        noise = self.noise.standard_normal(delta.size).astype(np.float32)
        return noise * np.float32(l2_norm(delta) / l2_norm(noise))

    def discard(self, learner: Learner, fragment: int) -> None:
        """Reset a learner to the latest version after a rejection, as the protocol requires."""
        learner.opened.pop(fragment, None)
        version, values, _ = learner.arrived.pop(fragment, (learner.bases[fragment], None, False))
        account = learner.accounts[fragment]
        if values is not None:
            account.advance(version, values)
        learner.theta[fragment][:] = account.reset().values
        self.fleet.begin_again(learner.member)
        learner.bases[fragment], learner.steps[fragment] = version, 0

    # ------------------------------------------------------------------------------------------------------- the outer

    def info_of(self, learner: Learner) -> LearnerInfo:
        info = super().info_of(learner)
        is_liar = learner.name == HOSTILE and "claims" in self.attack
        return info.model_copy(update={"tokens_per_second": float(CLAIMED_TOKENS)}) if is_liar else info

    def merge(self, now: float, fragment: int) -> None:
        one = self.rounds[fragment]
        infos = [self.info_of(learner) for learner in self.learners]
        unix = BEGUN_UNIX + now
        self.dismissed.clear()
        candidates = self.screened(one, fragment, infos)
        judgement = detect_outliers(candidates, self.conducts[fragment], self.limits, unix=unix)
        if judgement.faults:
            self.reject(one, fragment, list(judgement.faults))
            candidates = [known for known in candidates if known.contribution.id not in judgement.faults]
            judgement = detect_outliers(candidates, self.conducts[fragment], self.limits, unix=unix)
        one.merge_at = None
        if not candidates:
            return
        self.clipped.update(name.learner for name in judgement.clips)
        self.conducts[fragment] = next_screening_stats(
            self.conducts[fragment], candidates, judgement, version=one.version + 1, unix=unix
        )
        expected = [info for info in infos if info.learner not in self.dismissed]
        self.publish(now, fragment, candidates, expected, judgement)

    def screened(self, one: Round, fragment: int, infos: Sequence[LearnerInfo]) -> list[Candidate]:
        known, slices = by_name(infos), self.manifest.slices(fragment)
        candidates, failed = [], []
        for opened in sorted(one.pending.values(), key=lambda opened: opened.contribution.id):
            books = opened.contribution
            found = screen_payload(books, self.payloads.pop(books.id), slices=slices, sync=self.sync)
            if found.reason or screen_metadata(books, head_version=one.version, slices=slices, sync=self.sync):
                failed.append(books.id)
            else:
                weight = token_weight(books, known.get(books.id.learner))
                candidates.append(Candidate(books, weight, found.norm, found.sketch))
        self.reject(one, fragment, failed)
        return candidates

    def reject(self, one: Round, fragment: int, ids: Sequence[ContributionId]) -> None:
        for name in ids:
            del one.pending[name.learner]
            self.rejected[name.learner] += 1
            self.dismissed.add(name.learner)
            self.discard(next(learner for learner in self.learners if learner.name == name.learner), fragment)

    def publish(
        self,
        now: float,
        fragment: int,
        candidates: Sequence[Candidate],
        infos: Sequence[LearnerInfo],
        judgement: OutlierDecision,
    ) -> None:
        one = self.rounds[fragment]
        recipe = make_merge_record(
            [known.contribution for known in candidates],
            infos,
            self.sync,
            head_version=one.version,
            learning_rate=outer_rate(self.sync, self.progress),
            averages=Averages(),
            grace_seconds=self.grace,
            waited_seconds=0.0,
            decision=judgement,
        )
        merged = [one.pending[known.contribution.id.learner] for known in candidates]
        deltas = (opened.decoded for opened in merged)
        made = make_version(self.states[fragment], deltas, recipe, self.sync, self.manifest.slices(fragment))
        self.states[fragment] = made.state
        one.version, one.pending = one.version + 1, {}
        self.participants.append(len(merged))
        self.waits.append(now - one.opened_at)
        ids = frozenset(opened.contribution.id for opened in merged)
        self.at(now + LATENCY, self.on_version, fragment, one.version, made.state.parameters, ids)


def not_finite(codec_name: str, num_values: int) -> bytes:
    """Forge a block or step codec payload with NaN scales, which the real encoders never produce."""
    codec = codec_named(codec_name)
    assert isinstance(codec, BlockCodec | StepCodec)
    scales = np.full((codec.num_blocks(num_values), 1), np.nan, "<f2").view(np.uint8)
    if isinstance(codec, StepCodec):
        scales = scales.T  # the lower bytes of all of them come first
    raw = scales.tobytes().ljust(codec.raw_bytes(num_values), b"\0")
    return pack(codec, num_values=num_values, scale_exponent=0, raw=raw)


# ------------------------------------------------------------------------------------------------------------ the rows


def run(attack: str, task: Task, limits: Limits, arguments: argparse.Namespace) -> list[HostileWorld]:
    """Run one simulation per seed and return them."""
    # Its codec is stated, so that a row compares with those of other defaults.
    sync = SyncSettings(
        interval_steps=INTERVAL_STEPS, codec_up="int4", codec_down="int4", merge_rule=arguments.merge_rule
    )
    sizes = {"num_learners": NUM_LEARNERS, "num_steps": arguments.steps}
    worlds = [
        HostileWorld(task, sync, attack=attack, limits=limits, seed=seed, **sizes)
        for seed in range(1, arguments.seeds + 1)
    ]
    for world in worlds:
        world.loss = world.run()
    return worlds


def show(name: str, worlds: Sequence[HostileWorld], honest_loss: float | None, seconds: float) -> tuple[float, bool]:
    """Prints a row; its loss, and whether nothing honest was clipped or rejected."""
    loss = statistics.fmean(world.loss for world in worlds)
    totals = sum((world.clipped for world in worlds), Counter()), sum((world.rejected for world in worlds), Counter())
    hostile = [total[HOSTILE] if any(world.attack for world in worlds) else 0 for total in totals]
    others = [total.total() - count for total, count in zip(totals, hostile, strict=True)]
    ratio = "" if honest_loss is None else f"{loss / honest_loss - 1:+.1%}"
    each = " ".join(f"{world.loss:.3f}" for world in worlds)
    print(
        f"| {name} | {loss:.3f} | {ratio} | {each} | {hostile[0]}, {hostile[1]} | {others[0]}, {others[1]} | "
        f"{seconds:.0f} |",
        flush=True,
    )
    return loss, not any(others)


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n", maxsplit=1)[0])
    parser.add_argument("--short", action="store_true", help="smoke test: a tiny model, few steps")
    parser.add_argument("--seeds", type=int, default=1, help="runs of each row, from seed 1 on")
    parser.add_argument("--steps", type=int, default=240, help="inner steps of an average learner")
    parser.add_argument("--only", default="", help="select attacks by name substring")
    parser.add_argument("--merge-rule", choices=("mean", "rda"), default="mean")
    parser.add_argument("--unlimited", action="store_true", help="also run each attack with payload screening only")
    parser.add_argument("--strict", action="store_true", help="also run each attack with strict screening")
    arguments = parser.parse_args()
    if arguments.short:
        arguments.steps, arguments.seeds = 60, 1
    announce()
    torch.set_num_threads(1)
    task = load_task("gpt", SHORT_TASK if arguments.short else {**TASK, "context": CONTEXT})
    print(
        f"{NUM_LEARNERS} learners, {arguments.steps} inner steps, seeds 1..{arguments.seeds}, {arguments.merge_rule}\n"
    )
    print("| one of eight is | loss | | each seed | clipped, rejected | of the others | CPU seconds |")
    print("|---|---|---|---|---|---|---|")
    attacks = [name for name in ATTACKS if arguments.only in name]
    rows = [("", DEFAULT_LIMITS), ("absent", DEFAULT_LIMITS), *((name, DEFAULT_LIMITS) for name in attacks)]
    rows += [(name, STRICT_LIMITS) for name in attacks if arguments.strict]
    rows += [(name, NO_LIMITS) for name in attacks if arguments.unlimited]
    honest_loss: float | None = None
    is_kept = True
    for attack, limits in rows:
        begun = time.process_time()
        worlds = run(attack, task, limits, arguments)
        name = (attack or "honest") + {STRICT_LIMITS: ", strict", NO_LIMITS: ", no limits"}.get(limits, "")
        loss, is_untouched = show(name, worlds, honest_loss, time.process_time() - begun)
        honest_loss = loss if honest_loss is None else honest_loss
        if limits is DEFAULT_LIMITS and attack != "boldest":
            is_kept &= is_untouched and (attack == "absent" or loss <= LOSS_RATIO_MAX * honest_loss)
    print(f"\nnothing honest touched, and all but the boldest within {LOSS_RATIO_MAX - 1:.0%}: {is_kept}")
    return 0 if is_kept or arguments.short else 1


if __name__ == "__main__":
    sys.exit(main())
