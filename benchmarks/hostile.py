"""Measure the effect of one malicious learner out of eight on the loss.

    .venv/bin/python -P benchmarks/hostile.py [--short] [--seeds 1] [--only NAME] [--defence NAME]

All learners train the small byte-level GPT of `benchmarks/convergence` in one process on its virtual clock, with the
defaults of a new run. Pending deltas, codecs, screening, outlier detection, merges and outer steps use production code.
One learner trains normally but submits:

    sign-flipped         its negated delta
    scaled x100          its delta times 100
    not finite           NaN
    random               noise with the same norm
    false tokens         its delta, reported as 10^12 tokens
    false and flipped    its negated delta, reported as 10^12 tokens
    false decay          its delta, with the report that weight decay took every tensor whole
    frequent             its negated delta, as often as it can

or, with the largest norm and weight that pass the default screening and eight times its tokens:

    opposed noise        partly opposed noise
    concentrated         a change of one value per tensor, always the same
    reverting            a step back toward the initial parameters

The metric is the final validation loss of the global parameters in nats per byte, compared with that of eight honest
learners under the first defence. All rows have the same initial parameters, data and budget, which false tokens use up.
Exits with 0 if no attack raises the loss by more than 5 % under `sync.bounded_influence`, and neither that nor the
default screening clips or rejects an honest contribution.
"""

import argparse
import heapq
import math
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

from benchmarks.convergence.cases import EVEN, TASK
from benchmarks.convergence.simulator import Learner, Open, Simulator
from benchmarks.measure.host import announce
from isles.outer.merge.numpy_backend import screen_payload
from isles.outer.merge.rules import l2_norm
from isles.outer.rounds.merge_record import ACCEPT_ALL
from isles.outer.screening.influence import bound_influence, majority
from isles.outer.screening.outliers import (
    DEFAULT_LIMITS,
    EMPTY_STATS,
    GROWTH_MAX,
    Candidate,
    Limits,
    OutlierDecision,
    detect_outliers,
    next_screening_stats,
)
from isles.outer.screening.sketch import sketch
from isles.outer.weights import by_name, token_weight
from isles.proto.codec import decode, encode
from isles.proto.codec.frame import pack
from isles.proto.codec.registry import BlockCodec, StepCodec, codec_named
from isles.proto.errors import NonFiniteError, RangeError
from isles.proto.messages import LearnerInfo, VersionInfo
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.decay import pack_decay
from isles.proto.run.features import merge_features
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import SyncSettings
from isles.workers.trainer.tasks.base import Task
from isles.workers.trainer.tasks.discovery import load_task

Vector = npt.NDArray[np.float32]

LOSS_RATIO_MAX: Final = 1.05
NUM_LEARNERS: Final = 8
HOSTILE: Final = "l3"
"""The malicious learner, which is neither the fastest nor the slowest."""
FALSE_TOKENS: Final = 10**12
BEGUN_UNIX: Final = 1e9
SHORT_TASK: Final = {"layers": 1, "width": 32, "context": 32, "batch_size": 2, "validation_windows": 16}

DEFENCES: Final = {
    "default": Limits(credits_speed=True),
    "bounded": DEFAULT_LIMITS,
    "strict": Limits(max_token_rate_ratio=64.0, max_negative_cosine=0.25, max_consecutive_clips=2, credits_speed=True),
    "none": Limits(0.0, 0.0, 0.0, 0.0, 1.0),
}
"""Name -> screening limits. `bounded` adds `sync.bounded_influence`."""
SIMPLE: Final = (
    "sign-flipped",
    "scaled x100",
    "not finite",
    "random",
    "false tokens",
    "false and flipped",
    "frequent",
    "false decay",
)
OVERSTATING: Final = ("false tokens", "false and flipped")
WITHIN_LIMITS: Final = ("opposed noise", "concentrated", "reverting")
HARMLESS: Final = ("honest", "absent")


class HostileSimulator(Simulator):
    """A simulation with one malicious learner and an outer that screens contributions."""

    def __init__(self, task: Task, *, attack: str, defence: str, num_steps: int, seed: int, spread: float) -> None:
        self.attack, self.limits = attack, DEFENCES[defence]
        self.dismissed: set[str] = set()
        """Learners excluded from the current round."""
        sync = SyncSettings()
        if defence == "bounded":  # the outer's state machine, which does not run here, would raise the quorum
            sync = SyncSettings(bounded_influence=True, quorum=majority(NUM_LEARNERS))
        sizes: dict[str, Any] = {"num_learners": NUM_LEARNERS, "num_steps": num_steps, "spread": spread}
        super().__init__(task, sync, seed=seed, features=merge_features(AUTOMATIC), **sizes)
        self.noise = np.random.default_rng(seed)
        self.initial = [state.parameters.copy() for state in self.states]
        self.forged: dict[ContributionId, bytes] = {}
        self.true_tokens: dict[ContributionId, int] = {}
        self.rejected: Counter[str] = Counter()
        self.clipped: Counter[str] = Counter()
        """Contributions of each learner, like `rejected`."""
        if attack == "absent":
            (absent,) = (learner for learner in self.learners if learner.name == HOSTILE)
            self.learners.remove(absent)
            self.fleet.forget(absent.member)
            self.events = [event for event in self.events if event[3][0] is not absent]
            heapq.heapify(self.events)
            self.num_steps_all = len(self.learners) * num_steps

    # ------------------------------------------------------------------------------------------------------ a learner

    def on_step(self, now: float, learner: Learner, incarnation: int) -> None:
        if learner.name == HOSTILE and self.attack == "frequent":
            learner.requested.update(self.fragments)
        super().on_step(now, learner, incarnation)

    def contribute(self, learner: Learner, fragment: int) -> Open:
        """Return the contribution as the outer receives it. The attacker's local state stays honest."""
        honest = super().contribute(learner, fragment)
        metadata = honest.contribution
        self.true_tokens[metadata.id] = metadata.tokens
        if learner.name != HOSTILE or self.attack in HARMLESS:
            return honest
        if self.attack == "not finite":
            self.forged[metadata.id] = not_finite(metadata.codec, honest.decoded.size)
            return honest
        delta = self.attacked(honest.decoded, fragment)
        if self.attack in WITHIN_LIMITS:
            delta = with_norm(delta, GROWTH_MAX * DEFAULT_LIMITS.clip_factor * l2_norm(honest.decoded))
            metadata = metadata.changed(
                steps=16 * metadata.steps, tokens=8 * metadata.tokens, seconds=8 * metadata.seconds
            )
        if self.attack == "false decay":
            metadata = metadata.changed(decay=pack_decay([1.0] * len(self.manifest.slices(fragment))))
        if self.attack in OVERSTATING:
            metadata = metadata.changed(tokens=FALSE_TOKENS)
        payload = self.forged[metadata.id] = encode(metadata.codec, delta)
        return Open(metadata, decode(payload, num_values=delta.size), honest.decay)

    def attacked(self, delta: Vector, fragment: int) -> Vector:
        match self.attack:
            case "sign-flipped" | "false and flipped" | "frequent":
                return -delta
            case "scaled x100":
                return delta * np.float32(100)
            case "random":
                return self.noise_like(delta)
            case "opposed noise":
                return self.noise_like(delta) - np.float32(0.2) * delta
            case "concentrated":
                spikes = np.zeros_like(delta)
                spikes[[one.start for one in self.manifest.slices(fragment)]] = 1
                return spikes
            case "reverting":
                return self.states[fragment].parameters - self.initial[fragment]
        return delta

    def noise_like(self, delta: Vector) -> Vector:
        """Return noise with the same L2 norm."""
        return with_norm(self.noise.standard_normal(delta.size).astype(np.float32), l2_norm(delta))

    # ------------------------------------------------------------------------------------------------------- the outer

    def info_of(self, learner: Learner) -> LearnerInfo:
        info = super().info_of(learner)
        if learner.name in self.dismissed:
            return info.changed(is_live=False)
        overstates = learner.name == HOSTILE and self.attack in OVERSTATING
        return info.changed(tokens_per_second=float(FALSE_TOKENS)) if overstates else info

    def merge(self, now: float, fragment: int, decision: OutlierDecision = ACCEPT_ALL) -> None:
        one, unix = self.rounds[fragment], BEGUN_UNIX + now
        past = one.recipe.conduct if one.recipe else EMPTY_STATS
        candidates, infos = self.screened(fragment), list(map(self.info_of, self.learners))
        while (decision := detect_outliers(candidates, past, self.limits, unix=unix, learners=infos)).faults:
            self.reject(fragment, list(decision.faults))
            candidates = [known for known in candidates if known.contribution.id not in decision.faults]
        one.merge_at = None
        if candidates:
            stats = next_screening_stats(past, candidates, decision, version=one.version + 1, unix=unix)
            decision = replace(decision, conduct=stats)
            if self.sync.bounded_influence:
                head = VersionInfo(
                    fragment=fragment,
                    version=one.version,
                    parameters_digest="0" * 64,
                    tokens_total=one.tokens,
                    num_participants=len(one.recipe.ingredients) if one.recipe else 0,
                    recipe=one.recipe,
                )
                decision = bound_influence(decision, candidates, head)
            self.clipped.update(name.learner for name in decision.clips)
            super().merge(now, fragment, decision)
            assert one.recipe is not None
            false_tokens = sum(merged.tokens - self.true_tokens[merged.id] for merged in one.recipe.ingredients)
            self.num_done += false_tokens / self.task.tokens_per_batch / len(self.fragments)
        self.dismissed.clear()
        self.wake(now)  # a rejection ends a wait

    def screened(self, fragment: int) -> list[Candidate]:
        known, slices = by_name(list(map(self.info_of, self.learners))), self.manifest.slices(fragment)
        candidates, failed = [], []
        for opened in sorted(self.rounds[fragment].pending.values(), key=lambda opened: opened.contribution.id):
            metadata = opened.contribution
            forged = self.forged.pop(metadata.id, None)
            if forged and screen_payload(metadata, forged, slices=slices, sync=self.sync).reason:
                failed.append(metadata.id)
            else:
                direction = sketch(opened.decoded) if self.limits.max_negative_cosine < 1 else b""
                weight = token_weight(metadata, known.get(metadata.id.learner), self.by_tokens)
                candidates.append(Candidate(metadata, weight, l2_norm(opened.decoded), direction))
        self.reject(fragment, failed)
        return candidates

    def reject(self, fragment: int, ids: Sequence[ContributionId]) -> None:
        for name in ids:
            del self.rounds[fragment].pending[name.learner]
            self.rejected[name.learner] += 1
            self.dismissed.add(name.learner)
            self.discard(next(learner for learner in self.learners if learner.name == name.learner), fragment)


def with_norm(values: Vector, norm: float) -> Vector:
    """Scale a vector to an L2 norm, unless it is zero."""
    return values * np.float32(norm / (l2_norm(values) or 1))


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


def measure(attack: str, defence: str, task: Task, arguments: argparse.Namespace) -> tuple[float, bool, str]:
    """Return the mean loss, whether nothing honest was clipped or rejected, and the last cells of the row."""
    begun, losses = time.process_time(), []
    clipped: Counter[str] = Counter()
    rejected: Counter[str] = Counter()
    for seed in range(1, arguments.seeds + 1):
        simulator = HostileSimulator(
            task, attack=attack, defence=defence, num_steps=arguments.steps, seed=seed, spread=arguments.spread
        )
        try:
            losses.append(simulator.run())
        except NonFiniteError, RangeError:
            losses.append(math.inf)
        clipped += simulator.clipped
        rejected += simulator.rejected
    hostile = [0 if attack in HARMLESS else total[HOSTILE] for total in (clipped, rejected)]
    others = [clipped.total() - hostile[0], rejected.total() - hostile[1]]
    each, seconds = " ".join(f"{loss:.3f}" for loss in losses), time.process_time() - begun
    cells = f"{each} | {hostile[0]}, {hostile[1]} | {others[0]}, {others[1]} | {seconds:.0f}"
    return statistics.fmean(losses), not any(others), cells


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n", maxsplit=1)[0])
    parser.add_argument("--short", action="store_true", help="smoke test: a tiny model, few steps")
    parser.add_argument("--seeds", type=int, default=1, help="runs of each row, from seed 1 on")
    parser.add_argument("--steps", type=int, default=240, help="inner steps of an average learner")
    parser.add_argument("--spread", type=float, default=EVEN, help="range of step times, as a fraction of their mean")
    parser.add_argument("--only", action="append", help="part of an attack's name")
    parser.add_argument("--defence", action="append", choices=DEFENCES, help="if omitted: default, then bounded")
    arguments = parser.parse_args()
    if arguments.short:
        arguments.steps, arguments.seeds = 60, 1
    announce()
    torch.set_num_threads(1)
    task = load_task("gpt", dict(SHORT_TASK if arguments.short else TASK))
    print(f"{NUM_LEARNERS} learners, {arguments.steps} inner steps, seeds 1..{arguments.seeds}\n")
    print("| one of eight is | defence | loss | change | each seed | clipped, rejected | of the others | CPU seconds |")
    print("|---" * 8 + "|")
    attacks = [
        name for name in ("absent", *SIMPLE, *WITHIN_LIMITS) if any(text in name for text in arguments.only or [""])
    ]
    honest_loss, is_met = 0.0, True
    for attack in ("honest", *attacks):
        for defence in arguments.defence or ("default", "bounded"):
            loss, is_untouched, cells = measure(attack, defence, task, arguments)
            honest_loss = honest_loss or loss
            print(f"| {attack} | {defence} | {loss:.3f} | {loss / honest_loss - 1:+.1%} | {cells} |", flush=True)
            if defence == "bounded":
                is_met &= is_untouched and loss <= LOSS_RATIO_MAX * honest_loss
            elif defence == "default" and attack not in WITHIN_LIMITS:
                is_met &= is_untouched
    print(
        f"\nno honest contribution clipped or rejected, and bounded attacks within {LOSS_RATIO_MAX - 1:.0%}: {is_met}"
    )
    return 0 if is_met or arguments.short else 1


if __name__ == "__main__":
    sys.exit(main())
