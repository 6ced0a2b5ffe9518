"""`isles init`: create a run from existing weights, in a run folder or on a running broker."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from isles.ops.cli.options import (
    HeadedOption,
    Timeout,
    load_config,
    set_option,
    setting_options,
    settings_command,
    shared_options,
)
from isles.ops.launcher.prepare import derived_keys
from isles.ops.monitor.client import BrokerEndpoint, key_option
from isles.ops.settings import section_models
from isles.proto.config.loader import Config, Override, RunSettings, resolve
from isles.proto.errors import UsageError
from isles.workers.comm.run_record import task_name
from isles.workers.tasks.base import PRETRAINED

if TYPE_CHECKING:
    from isles.proto.manifest import Manifest

TEXT: Final = """Create a run whose initial parameters (version 0) are existing weights.

The safetensors file must match the task's model in tensor names, shapes and dtypes. A file written by isles also
supplies the settings of the gpt task. With --run-dir, continue with `isles up`. With --broker, start workers as usual.
"""
HEADING: Final = "Source and destination"
TIMEOUT_SECONDS: Final = 300.0


def build(name: str) -> click.Command:
    run = ("task", "seed", "tokens", "rounds", "epochs", "id")
    parameters: list[click.Parameter] = [
        HeadedOption(
            ["--from", "weights"],
            heading=HEADING,
            required=True,
            type=click.Path(dir_okay=False, path_type=Path),
            metavar="FILE",
            help="The weights, as a safetensors file.",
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
        *setting_options("run", "Run", own="init", only=run),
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
    if task_name(requested) == PRETRAINED:
        raise click.UsageError("--model already names the initial weights: pass it to `isles up` or `isles worker`")
    config = _with_settings_of(weights, requested)
    if run_dir is not None:
        _init_folder(run_dir, config, weights, timeout, has_port="broker.port" in requested.stated)
    else:
        assert broker is not None
        click.echo(_started_message(config, weights, _start(BrokerEndpoint(broker, key), config, weights, timeout)))
    return 0


def _init_folder(run_dir: Path, config: Config, weights: Path, timeout: float, *, has_port: bool) -> None:
    from isles.ops.admin.reconfigure import read_record
    from isles.ops.launcher.run_config import bind_to_folder
    from isles.ops.launcher.temporary_broker import temporary_broker
    from isles.ops.run_dir import RunFolder, State, atomic_write

    with RunFolder(run_dir) as folder:
        if read_record(folder.store) is not None:
            raise UsageError(
                f"{run_dir} has a run already. Resume it with `isles up --run-dir {run_dir}`, or use another folder."
            )
        with temporary_broker(folder, timeout) as endpoint:
            manifest = _start(endpoint, config, weights, timeout)
        state = State()
        bound = bind_to_folder(folder, state, config, has_port=has_port)
        folder.write_state(state)
        atomic_write(folder.config, bound.to_toml(derived_keys(bound)))
    click.echo(_started_message(config, weights, manifest))
    click.echo(f"train it: isles up --run-dir {run_dir}")


def _start(endpoint: BrokerEndpoint, config: Config, weights: Path, timeout: float) -> Manifest:
    from isles.workers.training.initial_weights import start_run

    connection = endpoint.connect("init")
    try:
        return start_run(config, weights, connection, address=endpoint.address, timeout_seconds=timeout)
    finally:
        connection.close()


def _with_settings_of(weights: Path, requested: Config) -> Config:
    """Fill in unset gpt task settings from the metadata of a weights file written by isles."""
    from isles.ops.admin.export import read_description
    from isles.workers.tasks.base import BUILT_IN
    from isles.workers.tasks.sharing import ALWAYS_RECORDED

    try:
        description = read_description(weights)
    except UsageError:
        return requested
    needed = description["task_settings"]
    if requested.section("run", RunSettings).task != BUILT_IN or description["task"] != BUILT_IN:
        return requested
    if not isinstance(needed, dict):
        return requested
    earlier = [
        Override(f"task.{name}", value, str(weights), is_text=False)
        for name, value in needed.items()
        if name in ALWAYS_RECORDED
    ]
    return resolve(section_models(), earlier=earlier, flags=requested.stated.values())


def _started_message(config: Config, weights: Path, manifest: Manifest) -> str:
    from isles.ops.format import amount, fragments_text

    run = config.section("run", RunSettings)
    num_fragments = manifest.num_parameter_fragments
    fragments = fragments_text(num_fragments, has_buffers=len(manifest.fragments) > num_fragments)
    return f"started the run {run.id} from {weights}: {amount(manifest.num_values)} parameters in {fragments}"
