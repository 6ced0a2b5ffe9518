"""Give `make demo` a small budget, a sample at the end, and four workers on any machine.

With one worker per GPU, it might have nothing to merge.
"""

import math
import os
from dataclasses import replace
from typing import Final

import click
lazy import torch

from isles.ops.admin.change import BUDGET_KEYS
from isles.ops.admin.sampling import continuation
from isles.ops.format import bytes_text
from isles.ops.launcher import gpus
from isles.ops.run_dir import RunFolder
from isles.ops.settings import UpSettings
from isles.proto.config.loader import Config, Override, resolve
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.training.run_task import task_kind
lazy from isles.workers.learner.devices.selection import admits_one_process, free_gpu_bytes
lazy from isles.workers.trainer.training.device_memory import CONTEXT_BYTES

DEMO_VARIABLE: Final = "_ISLES_MAKE_DEMO"
DEMO_TOKENS: Final = 400_000
"""Enough for a clearly falling loss, and for a few words in the sample."""
SAMPLE_TOKENS: Final = 240
"""A few lines, so that the summary stays on the screen."""
TENSOR_BYTES: Final = 100_000_000
"""GPU memory for the tensors and workspaces of one process of the demo."""


def is_make_demo(config: Config) -> bool:
    """Whether `make demo` started this run, and its flags leave the task, the workers and the device to it."""
    up, device = config.section("up", UpSettings), config.section("worker", WorkerSettings).device
    has_defaults = (up.workers, up.ranks, device) == (UpSettings().workers, 1, "auto")
    return has_defaults and _trains_demo_task(config)


def demo_device() -> str:
    """Return `auto` if the demo's processes can share the GPUs. Otherwise say why not, and return `cpu`."""
    num_gpus = gpus.count_gpus()
    num_processes = len(UpSettings().worker_ids) + 1  # with the evaluator
    for index in range(min(num_gpus, num_processes)):
        device, count = torch.device("cuda", index), math.ceil((num_processes - index) / num_gpus)
        needed = count * (CONTEXT_BYTES + TENSOR_BYTES)
        is_exclusive = count > 1 and admits_one_process(device)
        if is_exclusive or free_gpu_bytes(device) < needed:
            reason = "admits only one process" if is_exclusive else f"has less than {bytes_text(needed)} free"
            click.echo(f"the demo uses the CPU, because GPU {index} {reason}", err=True)
            return "cpu"
    return "auto"


def with_demo_budget(config: Config, folder: RunFolder) -> Config:
    """Give a new run of `make demo` its budget, unless its flags set one, or name what to train."""
    if not _trains_demo_task(config) or config.stated.keys() & {*BUDGET_KEYS, "task.corpus", "task.data"}:
        return config
    if os.path.exists(folder.config) or os.path.exists(folder.store):
        return config
    models = {name: type(section) for name, section in config.sections.items()}
    budget = Override("run.tokens", str(DEMO_TOKENS), "make demo")
    return replace(resolve(models, flags=[*config.stated.values(), budget]), automatic=config.automatic)


def print_demo_sample(folder: RunFolder) -> None:
    """Print a sample of the model, if `make demo` has trained it to the end."""
    summary = folder.read_summary() if DEMO_VARIABLE in os.environ else None
    if not summary or summary["status"] != "finished" or not folder.model.exists():
        return
    if not (task := summary.get("task")) or not kind_of(task).is_demo:
        return
    torch.set_num_threads(1)  # on a busy machine, threads wait for each other far longer than these tiny steps take
    click.echo("\nA sample of the model:\n")
    pieces = continuation(
        folder.model, prompt="def ", num_tokens=SAMPLE_TOKENS, temperature=0.7, seed=1, device="cpu", task=task
    )
    for line in "".join(pieces).splitlines():
        click.echo("  " + "".join(filter(str.isprintable, line)))  # the model can write any byte


def _trains_demo_task(config: Config) -> bool:
    return DEMO_VARIABLE in os.environ and task_kind(config).is_demo
