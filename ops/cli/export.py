"""`isles export`: the global parameters as a model folder or a safetensors file."""

import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import click

from isles.brokers.store.urls import IndexUrl
from isles.ops.admin.best_model import KeptModel, chosen_model
from isles.ops.admin.export import (
    local_settings,
    open_parameters,
    write_model,
    write_parameters,
)
from isles.ops.admin.rescue import Rescue, find_rescue
from isles.ops.cli.options import Number, Timeout
from isles.ops.cli.rescue_hint import train_the_rest
from isles.ops.cli.store_options import PLACE
from isles.ops.launcher.temporary_broker import live_broker
from isles.ops.monitor.client import BrokerEndpoint, key_option
from isles.proto.config.loader import variable_name
from isles.proto.messages import ReportInfo
from isles.workers.trainer.tasks.base import SHARD_BYTES
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.training.saved_models import protect_models
lazy from isles.ops.admin.site_tensors import write_local_tensors
lazy from isles.workers.learner.comm.global_parameters import GlobalParameters

DTYPE_NAMES: Final = {
    "auto": "auto",
    "float32": "fp32",
    "bfloat16": "bf16",
    "float16": "fp16",
    "fp32": "fp32",
    "bf16": "bf16",
    "fp16": "fp16",
}
"""The names of transformers, and those of `isles up --dtype`."""


def build(name: str) -> click.Command:

    @click.command(name)
    @click.option("--broker", default=None, metavar="ADDRESS", help="Export from the broker at this address.")
    @click.option(
        "--run-dir",
        default=None,
        type=PLACE,
        metavar="DIR",
        help="Also a store folder, an index URL, RUN/finished-ROUND or a worker's checkpoint folder. The run may be "
        "live or stopped.",
    )
    @click.option(
        "--output",
        required=True,
        type=click.Path(),
        metavar="PATH",
        help="The folder or file to write; an earlier export there is replaced.",
    )
    @click.option(
        "--timeout",
        default=120.0,
        type=Timeout(),
        show_default=True,
        metavar="SECONDS",
        help="Give up after this long without progress.",
    )
    @click.option("--shard-bytes", type=Number(1), help="Write a folder of files up to this size.  [default: 5e9]")
    @click.option("--best", "wants_best", is_flag=True, help="Write the model in RUN/models/best, not the newest.")
    @click.option("--merge", is_flag=True, help="Merge a LoRA adapter into its base model.")
    @click.option(
        "--dtype",
        type=click.Choice(list(DTYPE_NAMES)),
        metavar="TYPE",
        help="float32, bfloat16, float16, or auto for the base model's type. 16 bits are rounded stochastically, which "
        "keeps small updates.  [default: the base's type in the run with --merge, else float32]",
    )
    @click.option(
        "--model",
        default="",
        envvar=variable_name("task.model"),
        metavar="DIR",
        help="Local copy of the run's --model, if the run was started from a folder on another machine.",
    )
    @click.option(
        "--base-model",
        default="",
        envvar=variable_name("task.base_model"),
        metavar="DIR",
        help="Local copy of the adapter's base model, if the run's --model was a LoRA adapter.",
    )
    @click.option(
        "--chat-template",
        default="",
        envvar=variable_name("task.chat_template"),
        metavar="FILE",
        help="Local copy of the run's chat template, if the run was started with one on another machine.",
    )
    @click.option(
        "--trust-remote-code",
        is_flag=True,
        envvar=variable_name("task.trust_remote_code"),
        help="Run Python code that comes with the base model.",
    )
    @click.option("--task", default="", metavar="MODULE:NAME", help="The run's custom task, if it writes a folder.")
    @click.option("--data", default="", metavar="PATH", help="The data, if that task needs it to build its model.")
    @click.option("--model-output", type=click.Path(path_type=Path), hidden=True)  # `isles up` writes both forms
    def export(
        *,
        broker: str | None,
        key: Path | None,
        run_dir: Path | IndexUrl | None,
        output: str,
        shard_bytes: int | None,
        timeout: float,
        wants_best: bool,
        merge: bool,
        dtype: str | None,
        model: str,
        base_model: str,
        chat_template: str,
        trust_remote_code: bool,
        task: str,
        data: str,
        model_output: Path | None,
    ) -> int:
        """Write the newest global parameters, while the run trains or after it.

        A run of --model is written as a folder for `from_pretrained`, with its tokenizer, and a custom task may
        write its own folder. Any other run, or an output that ends in .safetensors, gives one file with the trained
        tensors for `load_state_dict`. An output that ends in / gives them as shards with an index.
        """
        if (broker is None) == (run_dir is None):
            raise click.UsageError("give either --broker or --run-dir")
        path = Path(output)
        is_file = path.suffix == ".safetensors"
        if is_file and shard_bytes:
            raise click.UsageError("--shard-bytes needs a folder as --output")
        source = run_dir or BrokerEndpoint(str(broker), key)
        kept = chosen_model(run_dir, wants_best=wants_best)
        if kept is not None and path.resolve().is_relative_to(kept.folder.resolve()):
            raise click.UsageError(f"--output {path} is inside the kept model's folder: choose another")
        rescue = find_rescue(run_dir) if kept is None and isinstance(run_dir, Path) else None
        run_dir = run_dir if kept is None else kept.run_dir
        with ExitStack() as stack:
            parameters, read_reports = _open(kept or rescue or source, timeout, stack)
            file = None
            has_folder = kind_of(parameters.record.task).exports_folder(parameters.record.task_settings)
            if has_folder:
                started = local_settings(run_dir)
                protect_models(path, (model, base_model, started["model"], started["base_model"]))
            if has_folder and not is_file:
                model_output = path
            elif merge or dtype:
                flag = "--merge" if merge else "--dtype"
                raise click.UsageError(f"{flag} needs a run of --model, and a folder as --output")
            elif shard_bytes or output.endswith(os.sep):
                click.echo(write_parameters(parameters, path, shard_bytes or SHARD_BYTES))
            else:
                click.echo(write_parameters(parameters, file := path))
            if has_folder and model_output is not None:
                own = local_settings(run_dir, model, chat_template, base_model) | {
                    "trust_remote_code": trust_remote_code
                }
                own |= {"data": data} if task and data else {}
                size, reports = shard_bytes or SHARD_BYTES, read_reports()
                dtype = DTYPE_NAMES[dtype] if dtype else ""
                click.echo(
                    write_model(
                        parameters,
                        model_output,
                        own,
                        file,
                        size,
                        merge=merge,
                        reports=reports,
                        dtype=dtype,
                        task_name=task,
                    )
                )
        if rescue is not None:
            for message in write_local_tensors(rescue, path):
                click.echo(message)
            click.echo(train_the_rest(rescue, path))
        return 0

    export.params.insert(1, key_option())
    return export


def _open(
    source: KeptModel | Rescue | Path | IndexUrl | BrokerEndpoint, timeout: float, stack: ExitStack
) -> tuple[GlobalParameters, Callable[[], Sequence[ReportInfo]]]:
    """Return the parameters and a reader of their reports, which are valid until `stack` closes."""
    if isinstance(source, KeptModel):
        return stack.enter_context(source.open_parameters())
    if isinstance(source, Rescue):
        click.echo(source.describe())
        return source.parameters, tuple
    if isinstance(source, Path) and (source / "store").is_dir():
        source = live_broker(source, timeout) or source
    return stack.enter_context(open_parameters(source, timeout, partial(click.echo, err=True)))
