"""Compare the numpy reference of the outer step with the cost of moving its bytes. See also `kernels.py`.

    .venv/bin/python -P benchmarks/outer_step.py [--seed 1] [--values 50000000] [--contributions 8] [--short]

The baseline is K numpy copies of the fragment plus three passes over it: a merge reads K deltas, and a step reads and
writes parameters, momentum and the downlink residual. Each row alternates with the baseline. The metric is the ratio
of process CPU times; higher is faster. Deltas are already decoded and are added two at a time, as in the
outer. The new version reuses their decode buffers.

    merge        combining K deltas into the outer gradient with `mean` or `rda`
    outer step   computing momentum and step, then parameters and residual from the decoded update
    together     both of the above, as in production
    update       encoding the step and decoding it again, since the decoded update defines the version
    digests      hashing the new parameters, momentum and residual
    version      all of the above

Exits with 0 if `together` meets the target under both rules, otherwise 1. `update` (the codec) and `digests` (BLAKE3)
are informational. --short is a smoke test.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from benchmarks.measure.ratios import Ratio, speed_ratio
from benchmarks.scale.synthetic import DELTA_SCALE, PARAMETER_SCALE, draw, make_manifest
from isles.outer.merge.prefetch import AT_ONCE_MAX
from isles.outer.merge.rules import start_merge
from isles.outer.optim.nesterov import (
    FragmentState,
    NewVersion,
    advance,
    finish_version,
    optimizer_digest,
    parameters_digest,
    take_step,
)
from isles.proto.codec import decode, encode
from isles.proto.ids import ContributionId
from isles.proto.messages import MergeInput, MergeRecord
from isles.proto.run_record import MergeRule, SyncSettings

Vector = npt.NDArray[np.float32]

RATIO_MIN: Final = 0.25
NUM_PASSES: Final = 3
"""One pass each over parameters, momentum and the downlink residual."""
SHIFT_VALUES: Final = 4096
"""Offset between deltas, which are distinct views into NUM_NOISES noise buffers to save memory."""
NUM_NOISES: Final = AT_ONCE_MAX
"""Enough buffers that deltas added together share neither memory nor cache lines."""
RULES: Final[tuple[MergeRule, ...]] = ("mean", "rda")
FRACTION: Final = 0.75


class Fragment:
    """A synthetic fragment with its state and one round's deltas."""

    def __init__(self, num_values: int, num_contributions: int, seed: int) -> None:
        manifest = make_manifest(num_values, 1)
        self.slices = manifest.slices(0)
        self.num_values = manifest.num_values
        num_noise = self.num_values + SHIFT_VALUES * num_contributions
        noises = [draw((seed, 1, one), np.empty(num_noise, np.float32), DELTA_SCALE) for one in range(NUM_NOISES)]
        self.deltas: list[Vector] = [
            noises[number % NUM_NOISES][SHIFT_VALUES * number :][: self.num_values]
            for number in range(num_contributions)
        ]
        self.state = FragmentState(
            draw((seed, 2), self._empty(), PARAMETER_SCALE),
            draw((seed, 3), self._empty(), DELTA_SCALE),
            draw((seed, 4), self._empty(), DELTA_SCALE / 10),
        )
        self._target = self._empty()
        self._buffers = np.zeros((2, self.num_values), np.float32)

    def _empty(self) -> Vector:
        return np.empty(self.num_values, np.float32)

    def merge_record(self, sync: SyncSettings) -> MergeRecord:
        """Build a merge record with unequal weights."""
        inputs = tuple(
            MergeInput(
                id=ContributionId(f"l{number:02}", 0, "ab" * 8, 1),
                digest="0" * 64,
                base_version=0,
                tokens=1,
                steps=1,
                weight=1.0 + number / 8,
                clip=1.0,
            )
            for number in range(len(self.deltas))
        )
        return MergeRecord(
            ingredients=inputs, fraction=FRACTION, merge_rule=sync.merge_rule, settings_digest=sync.digest
        )

    def copies_and_passes(self) -> None:
        """Run the baseline."""
        for delta in self.deltas:
            np.copyto(self._target, delta)
        for _ in range(NUM_PASSES):
            np.multiply(self._target, np.float32(1.0), out=self._target)

    def merge(self, sync: SyncSettings) -> Vector:
        """Merge the deltas into the outer gradient."""
        merge = start_merge(self.merge_record(sync), self.slices, sync)
        for start in range(0, len(self.deltas), AT_ONCE_MAX):
            merge.add(*self.deltas[start : start + AT_ONCE_MAX])
        return merge.result()

    def step(self, gradient: Vector, sync: SyncSettings) -> Vector:
        """Compute the desired parameter change."""
        return take_step(self.state, gradient, self.merge_record(sync), sync, self.slices, self._buffers[0])[1]

    def advance(self, wanted: Vector) -> None:
        """Apply a precomputed update to the parameters and residual in place. Their drift does not affect timing."""
        advance(self.state, wanted, self._buffers[1])

    def together(self, sync: SyncSettings) -> None:
        """Merge and outer step."""
        self.advance(self.step(self.merge(sync), sync))

    def version(self, sync: SyncSettings) -> NewVersion:
        """Compute a complete version."""
        return finish_version(
            self.state, self.merge(sync), self.merge_record(sync), sync, self.slices, tuple(self._buffers)
        )


def rows(fragment: Fragment) -> dict[str, Callable[[], object]]:
    """Return the operation to time for each row name."""
    syncs = {rule: SyncSettings(merge_rule=rule) for rule in RULES}
    sync = syncs["mean"]
    gradient, state = fragment.merge(sync), fragment.state
    wanted = fragment.step(gradient, sync).copy()
    update = encode(sync.codec_down, wanted)
    parts: dict[str, Callable[[], object]] = {}
    for rule, one in syncs.items():
        parts[f"merge, {rule}"] = partial(fragment.merge, one)
    parts["outer step: momentum and step"] = partial(fragment.step, gradient, sync)
    parts["outer step: parameters, residual"] = partial(fragment.advance, wanted)
    for rule, one in syncs.items():
        parts[f"together, {rule}"] = partial(fragment.together, one)
    parts[f"update, encoded in {sync.codec_down}"] = partial(encode, sync.codec_down, wanted)
    parts["update, decoded"] = partial(decode, update, num_values=fragment.num_values)
    parts["digests"] = lambda: (parameters_digest(state.parameters), optimizer_digest(state))
    for rule, one in syncs.items():
        parts[f"version, {rule}"] = partial(fragment.version, one)
    return parts


def compare(arguments: argparse.Namespace) -> bool:
    """Print the table and return whether merge plus outer step meets the target under both rules."""
    fragment = Fragment(arguments.values, arguments.contributions, arguments.seed)
    print(
        f"a fragment of {fragment.num_values} values, {arguments.contributions} contributions, seed {arguments.seed}; "
        f"{arguments.pairs} pairs\n"
    )
    print(f"{'':<36}{'CPU s':>8}{'baseline s':>11}  ratio: median (least-greatest)")
    ratios: dict[str, Ratio] = {}
    for name, call in rows(fragment).items():
        one = ratios[name] = speed_ratio(
            call, fragment.copies_and_passes, num_pairs=arguments.pairs, clock=time.process_time
        )
        print(f"{name:<36}{one.seconds:>8.3f}{one.reference_seconds:>11.3f}  {one}", flush=True)
    reached = [ratios[f"together, {rule}"].median >= RATIO_MIN for rule in RULES]
    print(f"\ntarget for merge and outer step together: {RATIO_MIN}; " + ", ".join(map(_verdict, RULES, reached)))
    return all(reached)


def _verdict(rule: str, is_reached: bool) -> str:
    return f"{rule}: {'reached' if is_reached else 'missed'}"


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1, help="seed for all synthetic values")
    parser.add_argument("--values", type=int, default=50_000_000, help="parameters of the fragment")
    parser.add_argument("--contributions", type=int, default=8, help="deltas that are merged")
    parser.add_argument("--pairs", type=int, default=5, help="repetitions, alternating with the baseline")
    parser.add_argument("--short", action="store_true", help="smoke test: a small fragment")
    arguments = parser.parse_args()
    if arguments.short:
        arguments.values, arguments.pairs = 1_000_000, 2
    return arguments


def main() -> int:
    arguments = parse()
    announce()
    is_reached = compare(arguments)
    return 0 if is_reached or arguments.short else 1


if __name__ == "__main__":
    sys.exit(main())
