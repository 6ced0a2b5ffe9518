"""`isles init`: create a run from existing weights, in a run folder or on a running broker."""

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from isles.ops.cli.options import (
    HeadedOption,
    Timeout,
    common_settings,
    load_config,
    set_option,
    setting_options,
    settings_command,
    shared_options,
)
from isles.ops.monitor.client import BrokerEndpoint, key_option
from isles.ops.settings import section_models
from isles.proto.config.loader import Config, Override
from isles.proto.config.settings import RunSettings
from isles.workers.trainer.training.run_task import task_kind
lazy from isles.ops.format import amount, fragments_text
lazy from isles.ops.launcher.init_run import init_broker, init_folder, open_weights
lazy from isles.proto.run.manifest import Manifest

TEXT: Final = """Create a run whose initial parameters (version 0) are existing weights.

The safetensors file must match the task's model in tensor names, shapes and dtypes. A file written by isles also
supplies the settings of the gpt task. With --run-dir, continue with `isles up`. With --broker, start workers as usual.

A worker's checkpoint folder continues a run whose store is lost, also one of --model. It supplies the task's settings
and the rest of the budget. Name the run's local model, data and custom task again.
"""
HEADING: Final = "Source and destination"
TIMEOUT_SECONDS: Final = 300.0


def build(name: str) -> click.Command:
    parameters: list[click.Parameter] = [
        HeadedOption(
            ["--from", "weights"],
            heading=HEADING,
            required=True,
            type=click.Path(path_type=Path),
            metavar="PATH",
            help="The weights: a safetensors file, or a worker's checkpoint folder.",
        ),
        HeadedOption(
            ["--run-dir"],
            heading=HEADING,
            type=click.Path(path_type=Path),
            metavar="DIR",
            help="Create the run there, for `isles up`.",
        ),
        HeadedOption(
            ["--broker"],
            heading=HEADING,
            metavar="ADDRESS",
            help="Create the run on this broker, which must not have one yet.",
        ),
        key_option(),
        HeadedOption(
            ["--timeout"],
            heading=HEADING,
            default=TIMEOUT_SECONDS,
            type=Timeout(),
            show_default=True,
            metavar="SECONDS",
            help="Give up after this long without progress.",
        ),
        *setting_options("run", "Run", own="init", only=(*common_settings("run"), "id")),
        *setting_options("sync", "Synchronisation", own="init"),
        *setting_options("task", "Model and data", own="init"),
        *shared_options(),
        set_option(),
    ]
    return settings_command(name, TEXT, parameters, _init, example="run.seed")


def _init(
    *,
    stated: Sequence[Override],
    config_file: Path | None,
    assignments: Sequence[str],
    weights: Path,
    run_dir: Path | None,
    broker: str | None,
    key: Path | None,
    timeout: float,
) -> int:
    if (run_dir is None) == (broker is None):
        raise click.UsageError("give either --run-dir or --broker")
    if run_dir is not None:
        stated = [*stated, Override("up.run_dir", str(run_dir), "the flag --run-dir")]
    requested = load_config(section_models(), file=config_file, stated=stated, assignments=assignments)
    if task_kind(requested).needs_model and not weights.is_dir():
        raise click.UsageError("--model already names the initial weights: pass it to `isles up` or `isles worker`")
    with open_weights(weights, requested, click.echo) as (file, config):
        if run_dir is not None:
            manifest = init_folder(run_dir, config, file, timeout, has_port="broker.port" in requested.stated)
        else:
            assert broker is not None
            manifest = init_broker(BrokerEndpoint(broker, key), config, file, timeout)
    click.echo(_started_message(config, weights, manifest))
    if run_dir is not None:
        click.echo(f"train it: isles up --run-dir {shlex.quote(str(run_dir))}")
    return 0


def _started_message(config: Config, weights: Path, manifest: Manifest) -> str:
    run = config.section("run", RunSettings)
    num_fragments = manifest.num_parameter_fragments
    fragments = fragments_text(num_fragments, has_buffers=len(manifest.fragments) > num_fragments)
    return f"started the run {run.id} from {weights}: {amount(manifest.num_values)} parameters in {fragments}"
