"""Measure what whitening does to the spectrum of a wide matrix, and what it costs the outer.

    .venv/bin/python -P benchmarks/whitening.py --text FILE [--widths 256 1024 4096] [--pairs 3] [--short]

The spectrum is that of real deltas. Four learners train a byte-level MLP with a square hidden layer of each width, and
their encoded deltas of that layer are merged. A second matrix has eight dominant directions over Gaussian noise. Cells
give the largest singular value divided by the root mean square of all, which exact whitening would bring to 1.

The time is that of a whole version of one matrix, from the payload to the digests. Runs with and without the feature
`wide-whitening` alternate. A transformer has two thirds of its layers' weights in matrices of the tall shape.
The last column is the time with a report of the weight decay, over that without.
"""

import argparse
import copy
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from benchmarks.measure.ratios import speed_ratio
from isles.outer.merge.backends import open_backend
from isles.outer.merge.nesterov import FragmentState, outer_gradient
from isles.outer.merge.rules import start_merge
from isles.proto.codec import decode, encode
from isles.proto.codec.chunks import Vector
from isles.proto.messages import MergeInput, MergeRecord
from isles.proto.rules.automatic import AUTOMATIC, WHITENED
from isles.proto.run.decay import pack_decay
from isles.proto.run.features import WIDE_WHITENING, merge_features
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import Features, SyncSettings

SYNC: Final = SyncSettings()
WIDE: Final = merge_features(AUTOMATIC)
NARROW: Final = tuple(feature for feature in WIDE if feature != WIDE_WHITENING)
CODEC: Final = "step1"
NUM_LEARNERS: Final = 4
CONTEXT: Final = 8
BATCH_SIZE: Final = 256
WARM_UP_STEPS: Final = 20
INTERVAL_STEPS: Final = 6
NUM_DOMINANT: Final = 8


def trained_deltas(text: torch.Tensor, width: int) -> list[Vector]:
    """Return each learner's delta of the hidden layer, after a shared warm-up."""
    torch.manual_seed(0)
    hidden = nn.Linear(width, width, bias=False)
    model = nn.Sequential(nn.Embedding(256, width // CONTEXT), nn.Flatten(), hidden, nn.GELU(), nn.Linear(width, 256))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.5 / width, betas=(0.9, 0.99), fused=True)

    def train(num_steps: int) -> None:
        for _ in range(num_steps):
            windows = text[torch.randint(len(text) - CONTEXT, (BATCH_SIZE, 1)) + torch.arange(CONTEXT + 1)]
            loss = nn.functional.cross_entropy(model(windows[:, :-1]), windows[:, -1])
            torch.autograd.backward(loss)
            optimizer.step()
            optimizer.zero_grad()

    train(WARM_UP_STEPS)
    anchor = hidden.weight.detach().clone()
    weights, moments = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    deltas = []
    for _ in range(NUM_LEARNERS):
        model.load_state_dict(weights)
        optimizer.load_state_dict(copy.deepcopy(moments))
        train(INTERVAL_STEPS)
        deltas.append((anchor - hidden.weight.detach()).numpy().ravel())
    return deltas


def spiked_deltas(width: int) -> list[Vector]:
    """Return deltas that share a few directions, each with the energy of a learner's noise."""
    random = np.random.default_rng(0)
    left, right = random.standard_normal((2, NUM_DOMINANT, width), np.float32)
    shared = (left.T @ right).ravel()
    return [shared + random.standard_normal(shared.size, np.float32) for _ in range(NUM_LEARNERS)]


def record_of(num_inputs: int, features: Features, rule: str = WHITENED) -> MergeRecord:
    ids = [ContributionId(f"l{number}", 0, "ab" * 8, 1) for number in range(num_inputs)]
    inputs = [MergeInput(id=name, digest="0" * 64, base_version=0, tokens=1, steps=1, weight=1.0) for name in ids]
    return MergeRecord(
        ingredients=tuple(inputs),
        fraction=1.0,
        merge_rule=rule,
        learning_rate=1.0,
        momentum=0.5,
        codec=CODEC,
        settings_digest=SYNC.digest,
        features=features,
    )


def peak_over_rms(matrix: Vector) -> float:
    largest = torch.svd_lowrank(torch.from_numpy(matrix), q=16, niter=8)[1][0]
    return float(largest * len(matrix) ** 0.5 / np.linalg.norm(matrix))


def spectrum_row(name: str, deltas: Sequence[Vector], width: int) -> str:
    slices = [TensorSlice("weight", 0, width * width, (width, width))]
    decoded = [decode(encode(CODEC, delta), num_values=delta.size) for delta in deltas]
    cells = []
    for features, rule in ((WIDE, "rda"), (NARROW, WHITENED), (WIDE, WHITENED)):
        record = record_of(len(deltas), features, rule)
        merge = start_merge(record, slices, SYNC)
        merge.add(*decoded)
        gradient = outer_gradient(merge.result(), merge.agreements, FragmentState(decoded[0]), record, slices)
        cells.append(f"{peak_over_rms(gradient.reshape(width, width)):.1f}")
    return f"| {name} | {width} | {' | '.join(cells)} |"


def time_row(rows: int, columns: int, num_pairs: int) -> str:
    size = rows * columns
    backend = open_backend([TensorSlice("weight", 0, size, (rows, columns))], SYNC)
    delta, *parts = np.random.default_rng(0).standard_normal((4, size), np.float32)
    payload, state = encode(CODEC, delta), FragmentState(*parts)

    def make_version(record: MergeRecord) -> None:
        merge = backend.start_merge(record, SYNC)
        merge.add(payload)
        if isinstance(failure := merge.finish(state), str):
            raise SystemExit(failure)

    wide, narrow, plain = (
        partial(make_version, record)
        for record in (record_of(1, WIDE), record_of(1, NARROW), record_of(1, WIDE, "rda"))
    )
    ratio = speed_ratio(wide, narrow, num_pairs=num_pairs, clock=time.process_time)
    begun = time.process_time()
    plain()
    seconds = (time.process_time() - begun, ratio.reference_seconds, ratio.seconds)
    cells = " | ".join(f"{1e9 * taken / size:.0f}" for taken in seconds)
    record = record_of(1, WIDE)
    record = record.changed(ingredients=(record.ingredients[0].changed(decay=pack_decay([0.01])),))
    decayed = speed_ratio(partial(make_version, record), wide, num_pairs=num_pairs, clock=time.process_time)
    return f"| {rows} x {columns} | {cells} | {1 / ratio.median:.2f} | {1 / decayed.median:.2f} |"


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, default=Path(argparse.__file__), help="text file that the MLP learns")
    parser.add_argument("--widths", type=int, nargs="+", default=[256, 1024, 4096], help="multiples of 8")
    parser.add_argument("--pairs", type=int, default=3, help="timed repetitions")
    parser.add_argument("--short", action="store_true", help="smoke test: one small width")
    arguments = parser.parse_args()
    if arguments.short:
        arguments.widths, arguments.pairs = [128], 1
    if not arguments.text.is_file():
        parser.error(f"there is no file {arguments.text}")
    if any(width < CONTEXT or width % CONTEXT for width in arguments.widths):
        parser.error(f"each width must be a positive multiple of {CONTEXT}")
    return arguments


def main() -> int:
    arguments = parse()
    announce()
    text = torch.frombuffer(bytearray(arguments.text.read_bytes()), dtype=torch.uint8).long()
    print("| Deltas | Width | Not whitened | Without wide whitening | New run |\n" + "|---" * 5 + "|")
    for width in arguments.widths:
        print(spectrum_row("Trained", trained_deltas(text, width), width), flush=True)
    for width in arguments.widths:
        print(spectrum_row("Eight directions", spiked_deltas(width), width), flush=True)
    print("\nCPU seconds per 10^9 values:\n")
    print("| Matrix | Not whitened | Without wide whitening | New run | Ratio | With decay |\n" + "|---" * 6 + "|")
    for width in arguments.widths:
        for rows in (width, 4 * width):
            print(time_row(rows, width, arguments.pairs), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
