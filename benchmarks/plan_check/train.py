"""Train an MLP to predict the next byte of Python's standard library, as a worker of isles or, with --alone, without.

It writes the times of its loaded model and of its last step, and its final loss, to a file in --results.
"""

import argparse
import json
import os
import sysconfig
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from isles import Learner

CONTEXT, RATE, WARM_UP = 12, 3e-3, 0.05
TEXT_BYTES, VALIDATION_ROWS = 2_000_000, 8192


def read_rows() -> tuple[torch.Tensor, torch.Tensor]:
    """Return the windows of the text for training, and those for validation."""
    text = b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    windows = torch.frombuffer(bytearray(text[:TEXT_BYTES]), dtype=torch.uint8).unfold(0, CONTEXT + 1, CONTEXT + 1)
    windows = windows[torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))].long()
    return windows[VALIDATION_ROWS:], windows[:VALIDATION_ROWS]


def make_model(width: int) -> nn.Module:
    torch.manual_seed(1)
    hidden = (nn.Linear(16 * CONTEXT, width), nn.GELU(), nn.Linear(width, width), nn.GELU())
    return nn.Sequential(nn.Embedding(256, 16), nn.Flatten(), *hidden, nn.Linear(width, 256))


def loss_of(model: nn.Module, rows: torch.Tensor) -> torch.Tensor:
    return functional.cross_entropy(model(rows[:, :-1]), rows[:, -1])


def await_workers(folder: Path, name: str, count: int) -> None:
    """Start together, since the plan leaves out the time for loading."""
    (folder / f"{name}.loaded").touch()
    while len(list(folder.glob("*.loaded"))) < count:
        time.sleep(0.01)


def train(
    arguments: argparse.Namespace, num_steps: int, rows: torch.Tensor, validation: torch.Tensor
) -> dict[str, float]:
    model, name = make_model(arguments.width), os.environ.get("ISLES_WORKER__ID", "alone")
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE)
    padding = json.loads(arguments.step_seconds).get(os.environ.get("ISLES_WORKER__REGION", "alone"), 0.0)

    def take_step(number: int, batch: torch.Tensor) -> None:
        end, share = time.monotonic() + padding, (number + 1) / num_steps
        optimizer.param_groups[0]["lr"] = RATE * min(share / WARM_UP, (1 - share) / (1 - WARM_UP))
        loss_of(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(max(0.0, end - time.monotonic()))

    learner = None if arguments.alone else Learner(model, optimizer)
    if arguments.await_workers:
        await_workers(arguments.results, name, arguments.await_workers)
    begun = time.time()
    if arguments.epochs and learner is not None:
        epoch = TensorDataset(rows[: num_steps // arguments.epochs * arguments.batch_size])
        loader = learner.share(DataLoader(epoch, arguments.batch_size, shuffle=True))
        for _ in learner.epochs(arguments.epochs):
            for (batch,) in loader:
                take_step(min(learner.step_number, num_steps - 1), batch)
    else:
        count = arguments.steps[0] // arguments.epochs * arguments.batch_size if arguments.epochs else len(rows)
        for number in range(num_steps) if learner is None else learner.steps(num_steps):
            take_step(number, rows[torch.randint(count, (arguments.batch_size,))])
    ended = time.time()
    with torch.no_grad():
        return {"steps": num_steps, "begun": begun, "ended": ended, "loss": loss_of(model, validation).item()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--results", type=Path, required=True)
    parser.add_argument("--steps", type=int, nargs="+", required=True, help="the run's; alone, then those to train")
    parser.add_argument("--epochs", type=int, default=0, help="divide the steps into epochs over the same rows")
    parser.add_argument("--width", type=int, required=True)
    parser.add_argument("--batch-size", type=int, required=True)
    parser.add_argument("--step-seconds", default="{}", help="JSON: region -> the time to which steps are padded")
    parser.add_argument("--await-workers", type=int, default=0)
    parser.add_argument("--alone", action="store_true")
    parser.add_argument("--until-loss", type=float, default=0.0, help="alone, train no longer run after this loss")
    arguments, data, runs = parser.parse_args(), read_rows(), []
    for num_steps in arguments.steps[1:] or arguments.steps:
        runs.append(train(arguments, num_steps, *data))
        if runs[-1]["loss"] <= arguments.until_loss:
            break
    (arguments.results / f"{os.environ.get('ISLES_WORKER__ID', 'alone')}.json").write_text(json.dumps(runs))


if __name__ == "__main__":
    main()
