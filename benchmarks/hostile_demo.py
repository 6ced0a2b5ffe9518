"""Measure the effect of one malicious worker out of eight on the demo run.

    .venv/bin/python -P benchmarks/hostile_demo.py [--only NAME] [--tokens N] [--seed 1] [--step-seconds S] [--short]

Each row runs `isles up` with the default task, keys, a broker, an outer, an evaluator and seven workers. The eighth
worker is a separate process that joins with the run's worker key, as a remote worker would. It trains normally but
submits:

    none           its true delta, giving eight honest workers
    absent         nothing, leaving seven workers
    sign-flipped   its negated delta
    scaled x100    its delta times 100
    not finite     NaN
    random         noise with the same norm

The payload is replaced, and the attacker's local state stays honest. If it exits or is quarantined, it
restarts after half a minute.

All runs start from the same parameters and end after equal honest work, in the round that reaches the budget of merged
tokens. Rejected work does not count, so the others make up for it. Noise and negated deltas are merged and do count, so
those budgets are one seventh larger. Eight honest workers are the baseline without an attack. Seven show the eighth's
effect: at equal tokens they take more steps each, over more rounds, and reach a lower loss.

Exits with 0 if all runs reach their budget, no attack raises the validation loss more than 3 % above the baseline and
no honest contribution is rejected, otherwise 1. --short is a smoke test.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.measure.host import announce
from isles.ops.monitor.history import pages
from isles.ops.monitor.history_reader import StoreHistoryReader
from isles.ops.monitor.logs import LogReader
from isles.ops.processes.child_process import child_environment, isles_command
from isles.ops.run_dir import RunFolder
from isles.proto.auth.key_files import client_file
from isles.proto.config.settings import DEFAULT_TOKENS
from isles.proto.errors import QuarantinedError
from isles.proto.runtime.digests import digest_of

if TYPE_CHECKING:
    import torch

    from isles.workers.learner.comm.delta_encoding import Encoded
    from isles.workers.learner.sync.deltas import Taken
    from isles.workers.learner.tensors.flat import FlatModel

HONEST: Final = "none"
ABSENT: Final = "absent"
REFERENCES: Final = (HONEST, ABSENT)
ATTACKS: Final = ("sign-flipped", "scaled x100", "not finite", "random")
MERGED: Final = frozenset({"sign-flipped", "random"})
"""Attacks that pass the default screening, so their tokens count toward the budget."""
LOSS_RATIO_MAX: Final = 1.03

WORKERS: Final = "us=4,eu=3"
EXTERNAL_ID: Final = "eu-3"
EXTERNAL_REGION: Final = "eu"
NUM_WORKERS: Final = 8

SHORT_WORKERS: Final = "us=2,eu=2"
SHORT_NUM_WORKERS: Final = 5
"""Number of workers including the attacker: one more than the minimum for comparing directions."""
SHORT: Final = (
    "task.layers=1", "task.width=32", "task.heads=1", "task.context=32", "task.batch_size=4",
    "task.validation_windows=16", "sync.num_fragments=2", "sync.interval_steps=6",
)  # fmt: skip
SHORT_TOKENS: Final = 40_000

RESTART_SECONDS: Final = 30.0
"""Delay before the attacker restarts, equal to the longest restart backoff of `isles up`."""
POLL_SECONDS: Final = 0.1
STOP_SECONDS: Final = 10.0
RUN_SECONDS_MAX: Final = 7200.0

REASONS: Final = {
    "opposes the others": "direction",
    "times the baseline": "norm",
    "reported tokens": "claim",
    "not finite": "finite",
}
"""Text in a rejection reason -> its kind."""


# --------------------------------------------------------------------------------------------- the attacker's process


class Attacker:
    """Replaces the `CommThread`'s codec calls to send forged deltas while the learner subtracts the honest ones."""

    def __init__(self, attack: str, seed: int) -> None:
        import torch

        self._attack = attack
        self._noise = torch.Generator().manual_seed(seed)
        self._honest: dict[bytes, bytes] = {}
        """A payload that was sent -> the honest one."""

    def encode_delta(self, command: Taken, flat: FlatModel) -> Encoded | None:
        """Encode a forged delta. Has the signature of the encoder in `isles.workers.learner.comm.delta_encoding`."""
        from benchmarks.hostile import not_finite
        from isles.proto.codec.torch_codec import decode, encode
        from isles.proto.messages import BlobRef
        from isles.workers.learner.comm.delta_encoding import Encoded, encode_delta

        honest = encode_delta(command, flat)
        if honest is None or self._attack == HONEST:
            return honest
        codec, num_values = command.codec, flat.num_values[command.take.fragment]
        if self._attack == "not finite":
            payload = not_finite(codec, num_values)
        else:
            payload = encode(codec, self._forge(decode(honest.payload, num_values=num_values)))
        blob = BlobRef(digest=digest_of(payload), size_bytes=len(payload))
        self._honest[payload] = honest.payload
        return Encoded(honest.contribution.changed(blob=blob), payload)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Patch the learners of this process."""
        from isles.workers.learner.sync.deltas import Deltas

        real_advance = Deltas.advance

        def advance(deltas: Deltas, fragment: int, version: int, values: Any, own: Any, sent: Any, *rest: Any) -> None:
            real_advance(deltas, fragment, version, values, own, self._honest.get(sent, sent), *rest)

        with (
            patch("isles.workers.learner.comm.thread.encode_delta", self.encode_delta),
            patch.object(Deltas, "advance", advance),
        ):
            yield

    def _forge(self, unmerged: torch.Tensor) -> torch.Tensor:
        """Return the forged delta, float32 [num_values]."""
        import torch

        match self._attack:
            case "sign-flipped":
                return -unmerged
            case "scaled x100":
                return 100.0 * unmerged
        noise = torch.randn(unmerged.shape, generator=self._noise)
        length: torch.Tensor = torch.linalg.vector_norm(unmerged) / torch.linalg.vector_norm(noise)
        return noise * length


def work(attack: str, seed: int, words: list[str]) -> int:
    """Run a worker that performs `attack`. `words` are the arguments of `isles worker`."""
    from isles.ops.cli.main import run

    with Attacker(attack, seed).installed():
        return run(words)


# ------------------------------------------------------------------------------------------------------------- one run


@dataclass
class Outcome:
    """Results of one run."""

    summary: dict[str, Any]
    tokens: dict[str, float]
    """Learner -> merged tokens, mean over the fragments."""
    rejected: Counter[str] = field(default_factory=Counter)
    """Rejected contributions of the external worker, by kind."""
    num_clipped: int = 0
    """Clipped contributions of the external worker."""
    num_others_rejected: int = 0
    is_quarantined: bool = False
    num_starts: int = 0
    """Number of times the eighth worker was started."""

    @property
    def loss(self) -> float:
        return float(self.summary["val_loss_last"])


class ExternalWorker:
    """The eighth worker's process, which runs outside `isles up` and is restarted when it exits."""

    def __init__(self, folder: RunFolder, attack: str, seed: int) -> None:
        own = [
            "worker", "--config", str(folder.config), "--key", str(client_file(folder.keys, "worker")),
            "--id", EXTERNAL_ID, "--region", EXTERNAL_REGION, "--log-file", str(folder.log(EXTERNAL_ID)),
            "--exit-with-parent",
        ]  # fmt: skip
        self._command = [sys.executable, "-P", __file__, "--as-worker", attack, "--seed", str(seed), *own]
        self._output = folder.errors(EXTERNAL_ID)
        self._process: subprocess.Popen[bytes] | None = None
        self._start_at: float | None = 0.0

    def poll(self, now: float) -> None:
        """Start or restart the process if that is due."""
        if self._process is not None and (code := self._process.poll()) is not None:
            self._process = None
            self._start_at = None if code == 0 else now + RESTART_SECONDS
            if code not in (0, QuarantinedError.exit_code):
                print(f"the eighth worker exited with {code}: see {self._output}", file=sys.stderr)
        if self._process is None and self._start_at is not None and now >= self._start_at:
            with self._output.open("ab") as output:
                self._process = subprocess.Popen(
                    self._command,
                    stdin=subprocess.PIPE,  # EOF tells the child that its parent has exited
                    stdout=output,
                    stderr=output,
                    env=child_environment(NUM_WORKERS),
                )

    def close(self) -> None:
        """Stop the process once the run has ended."""
        if self._process is not None:
            self._process.terminate()
            try:
                self._process.wait(STOP_SECONDS)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()


def outcome(attack: str, path: Path, arguments: argparse.Namespace) -> Outcome:
    """Return a run's results, training first unless the run was kept."""
    folder = RunFolder(path)
    if (folder.read_summary() or {}).get("status") != "finished":
        train(attack, folder, arguments)
    return read_outcome(folder)


def budget(attack: str, arguments: argparse.Namespace) -> int:
    """Return the budget in merged tokens that gives equal honest work."""
    num_workers = SHORT_NUM_WORKERS if arguments.short else NUM_WORKERS
    factor = num_workers / (num_workers - 1) if attack in MERGED else 1.0
    tokens: int = arguments.tokens
    return round(tokens * factor)


def train(attack: str, folder: RunFolder, arguments: argparse.Namespace) -> None:
    """Start the processes of one run, and wait until they end."""
    assignments = SHORT if arguments.short else ()
    command = isles_command(
        "up", "--run-dir", str(folder.path), "--workers", SHORT_WORKERS if arguments.short else WORKERS,
        "--seed", str(arguments.seed), "--step-seconds", str(arguments.step_seconds),
        "--tokens", str(budget(attack, arguments)),
        *(part for assignment in (*assignments, *arguments.set) for part in ("--set", assignment)), "--json",
    )  # fmt: skip
    environment = child_environment(NUM_WORKERS)  # sized for all eight workers
    external = ExternalWorker(folder, attack, arguments.seed)
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, env=environment) as up:
        try:
            _watch(up, folder, None if attack == ABSENT else external)
        finally:
            external.close()
            up.terminate()
    if up.returncode != 0:
        raise SystemExit(f"{' '.join(command)} ended with {up.returncode}")


def _watch(up: subprocess.Popen[bytes], folder: RunFolder, external: ExternalWorker | None) -> None:
    """Start the eighth worker with the others and wait for the run to end."""
    log, is_begun = LogReader(folder.log("up")), False
    deadline = time.monotonic() + RUN_SECONDS_MAX
    while up.poll() is None:
        if time.monotonic() > deadline:
            raise SystemExit(f"the run of {folder.path} did not end within {RUN_SECONDS_MAX:g} s")
        started = (line.get("child") for line in log.read() if line["event"] == "child.started")
        is_begun = is_begun or "us-0" in started
        if external is not None and is_begun:
            external.poll(time.monotonic())
        time.sleep(POLL_SECONDS)


def read_outcome(folder: RunFolder) -> Outcome:
    starts = (line for line in LogReader(folder.log(EXTERNAL_ID)).read() if line["event"] == "process.started")
    found = Outcome(folder.read_summary() or {}, merged_tokens(folder.store), num_starts=sum(1 for _ in starts))
    for line in LogReader(folder.log("broker")).read():
        if line["event"] == "contribution.rejected":
            if line["learner"] == EXTERNAL_ID:
                found.rejected[kind_of(str(line["reason"]))] += 1
            else:
                found.num_others_rejected += 1
        found.is_quarantined |= line["event"] == "learner.quarantined" and line["learner"] == EXTERNAL_ID
    clipped = (line for line in LogReader(folder.log("outer")).read() if line["event"] == "contribution.clipped")
    found.num_clipped = sum(line["learner"] == EXTERNAL_ID for line in clipped)
    return found


def merged_tokens(store: Path) -> dict[str, float]:
    """Return each learner's merged tokens from the merge records, averaged over the fragments."""
    history = StoreHistoryReader(store)
    try:
        fragments = [head.fragment for head in history.heads()]
        total: Counter[str] = Counter()
        for fragment in fragments:
            for info in pages(history, fragment, 0):
                for one in info.recipe.ingredients if info.recipe is not None else ():
                    total[one.id.learner] += one.tokens
    finally:
        history.close()
    return {learner: tokens / len(fragments) for learner, tokens in total.items()}


def kind_of(reason: str) -> str:
    """Classify a rejection reason in one word."""
    return next((kind for words, kind in REASONS.items() if words in reason), "other")


# ------------------------------------------------------------------------------------------------------------ the table

HEADING: Final = """
| attack | loss | against 8 honest | against 7 honest | merged tokens, honest | attacker rejected | clipped | honest rejected | seconds |
|---|---|---|---|---|---|---|---|---|"""  # noqa: E501


def show(attack: str, found: Outcome, references: Mapping[str, Outcome]) -> None:
    changes = [f"{found.loss / references[name].loss - 1:+.1%}" if name in references else "" for name in REFERENCES]
    kinds = ", ".join(f"{kind} {count}" for kind, count in sorted(found.rejected.items())) or "0"
    kinds += f"; quarantined, started {found.num_starts} times" if found.is_quarantined else ""
    others = sum(tokens for learner, tokens in found.tokens.items() if learner != EXTERNAL_ID)
    participants = found.summary["participation_mean"]
    print(
        f"| {attack} | {found.loss:.4f} | {' | '.join(changes)} | {found.summary['tokens_merged']:,}, {others:,.0f} "
        f"({participants:.1f} a round) | {kinds} | {found.num_clipped} | {found.num_others_rejected} | "
        f"{found.summary['wall_seconds']:.0f} |",
        flush=True,
    )


@contextmanager
def scratch(kept: Path | None) -> Iterator[Path]:
    if kept is not None:
        kept.mkdir(parents=True, exist_ok=True)
        yield kept
        return
    with tempfile.TemporaryDirectory() as temporary:
        yield Path(temporary)


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="select attacks by name substring; both honest baselines always run")
    parser.add_argument("--tokens", type=int, default=0, help="budget in merged honest tokens; 0 = the demo's")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--step-seconds", type=float, default=0.0, help="minimum duration of an inner step")
    parser.add_argument("--set", action="append", default=[], metavar="SECTION.KEY=VALUE", help="override a setting")
    parser.add_argument("--keep", type=Path, help="keep the run folders here and reuse finished runs")
    parser.add_argument("--short", action="store_true", help="smoke test: a tiny model")
    parser.add_argument("--as-worker", choices=(HONEST, *ATTACKS), help=argparse.SUPPRESS)
    parser.add_argument("words", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    found = parser.parse_args(arguments)
    found.tokens = found.tokens or (SHORT_TOKENS if found.short else DEFAULT_TOKENS)
    return found


def main() -> int:
    arguments = parse(sys.argv[1:])
    if arguments.as_worker is not None:
        return work(arguments.as_worker, arguments.seed, arguments.words)
    announce()
    print(HEADING, flush=True)
    is_met = True
    references: dict[str, Outcome] = {}
    with scratch(arguments.keep) as folder:
        for attack in (*REFERENCES, *(name for name in ATTACKS if arguments.only in name)):
            found = outcome(attack, folder / attack.replace(" ", "-"), arguments)
            show(attack, found, references)
            if attack in REFERENCES:
                references[attack] = found
            is_near = attack in REFERENCES or found.loss <= LOSS_RATIO_MAX * references[HONEST].loss
            is_met &= is_near and not found.num_others_rejected
    print(f"\nall within {LOSS_RATIO_MAX - 1:.0%}, and nothing of the others rejected: {is_met}")
    return 0 if is_met or arguments.short else 1


if __name__ == "__main__":
    sys.exit(main())
