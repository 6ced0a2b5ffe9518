"""Compare long runs that have a weight decay with data parallel, by the type of the weights and the optimizer.

.venv/bin/python -P benchmarks/quality/weight_decay.py --text tinyshakespeare.txt
"""

import argparse
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # `benchmarks` is not an installed package

import torch
from torch.optim import Optimizer

from benchmarks.convergence.measurement import configure_process
from benchmarks.convergence.simulator import Learner, RoundTime, Simulator
from benchmarks.quality.cases import ISLES
from benchmarks.quality.next_byte import DTYPES, NextByteFleet, NextByteTask
from benchmarks.quality.training import data_parallel, features_of
from isles.proto.run.record import SyncSettings
from isles.workers.learner.optimizers.copies import OptimizerParamCopies
from isles.workers.trainer.tasks.base import Task

ROUND_TIME: Final = RoundTime(0.5, 1, 0.2)
SPEED_SPREAD: Final = 0.1
OPTIMIZERS: Final[dict[str, Callable[..., Optimizer]]] = {
    "adamw": partial(torch.optim.AdamW, fused=True),
    "adam": partial(torch.optim.Adam, fused=True),
}


class CopyingSimulator(Simulator):
    """Keeps the optimizers' copies of the parameters up to date, as a worker does."""

    def __init__(self, *arguments: Any, is_multiplied: bool, **named: Any) -> None:
        self._is_multiplied, self._copies = is_multiplied, dict[int, OptimizerParamCopies]()
        super().__init__(*arguments, **named)

    def make_learner(self, number: int, step_time: float) -> Learner:
        learner = super().make_learner(number, step_time)
        self._copies[number] = OptimizerParamCopies(learner.optimizer)
        if self._is_multiplied:
            learner.decay_watch.close()
        return learner

    def apply(self, learner: Learner, fragment: int) -> None:
        model, copies = self.fleet.models[learner.member], self._copies[learner.member]
        with copies.following([model.get_parameter(one.tensor_name) for one in self.manifest.slices(fragment)]):
            super().apply(learner, fragment)
        self.has_copies = any(copies.is_copy_by_key.values())


def find_optimizer(name: str) -> Callable[..., Optimizer]:
    if name in OPTIMIZERS:
        return OPTIMIZERS[name]
    from timm.optim import create_optimizer_v2  # type: ignore[import-not-found]

    return partial(create_optimizer_v2, opt=name)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--text", type=Path, required=True, help="an ASCII file")
    parser.add_argument("--dtypes", nargs="+", choices=DTYPES, default=list(DTYPES), help="of the weights")
    parser.add_argument("--optimizer", default="adamw", help="adamw, adam, or a name in timm, which must be installed")
    parser.add_argument("--rate", type=float, default=0.006)
    parser.add_argument("--decay", type=float, default=0.3)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--steps", type=int, default=6000, help="of each worker")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--multiplied", action="store_true", help="also train with a decay that isles does not see")
    given = parser.parse_args()
    configure_process()
    torch.set_flush_denormal(True)
    sizes = {"num_learners": given.workers, "num_steps": given.steps, "seed": given.seed, "shards_each": 1}
    print("| Weights | Data parallel | isles |" + " Multiplied |" * given.multiplied)
    for dtype in given.dtypes:
        recipe = find_optimizer(given.optimizer), given.rate, given.decay, DTYPES[dtype]
        task = cast("Task", NextByteTask(given.text, *recipe))
        wanted = task.validation_loss(data_parallel(task, **sizes)[0])
        fleet = {"spread": SPEED_SPREAD, "round_time": ROUND_TIME, "fleet_class": NextByteFleet} | sizes
        losses = [
            CopyingSimulator(task, SyncSettings(), features=features_of(ISLES), is_multiplied=flag, **fleet).run()
            for flag in (False, True)[: 1 + given.multiplied]
        ]
        cells = [f"{loss:.3f} ({100 * (loss / wanted - 1):+.1f} %)" for loss in losses]
        print("|", " | ".join([f"`{dtype}`", f"{wanted:.3f}", *cells]), "|", flush=True)


if __name__ == "__main__":
    main()
