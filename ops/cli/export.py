"""`isles export`: the global parameters as a model folder or a safetensors file."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from isles.ops.cli.options import Timeout
from isles.ops.monitor.client import BrokerEndpoint, key_in, key_option
from isles.ops.settings import section_models
from isles.proto.config.loader import resolve, variable_name
from isles.proto.errors import StoreError, UnreachableError, UsageError
from isles.proto.run_record import Scalar
from isles.workers.tasks.base import METADATA_KEY, PRETRAINED
from isles.workers.tasks.discovery import load_task
from isles.workers.tasks.sharing import adopt

if TYPE_CHECKING:
    from isles.ops.launcher.run_dir import RunFolder
    from isles.workers.comm.global_parameters import GlobalParameters

HEADER_BYTES_MAX: Final = 100 << 20
"""Header limit of the safetensors library."""

POLL_SECONDS: Final = 0.5
"""Interval between liveness checks while waiting for a broker."""


def build(name: str) -> click.Command:

    @click.command(name)
    @click.option("--broker", default=None, metavar="ADDRESS", help="Export from the broker at this address.")
    @click.option(
        "--run-dir",
        default=None,
        type=click.Path(path_type=Path),
        metavar="DIR",
        help="The run may be live or stopped.",
    )
    @click.option(
        "--output",
        required=True,
        type=click.Path(path_type=Path),
        metavar="PATH",
        help="The folder or file to write; an earlier export there is replaced.",
    )
    @click.option(
        "--timeout",
        default=120.0,
        type=Timeout(),
        show_default=True,
        metavar="SECONDS",
        help="Time limit of the export.",
    )
    @click.option("--merge", is_flag=True, help="Merge a LoRA adapter into its base model.")
    @click.option(
        "--model",
        default="",
        envvar=variable_name("task.model"),
        metavar="DIR",
        help="Local copy of the base model, if the run was started from a folder on another machine.",
    )
    @click.option(
        "--trust-remote-code",
        is_flag=True,
        envvar=variable_name("task.trust_remote_code"),
        help="Run Python code that comes with the base model.",
    )
    @click.option("--model-output", type=click.Path(path_type=Path), hidden=True)  # `isles up` writes both forms
    def export(
        *,
        broker: str | None,
        key: Path | None,
        run_dir: Path | None,
        output: Path,
        timeout: float,
        merge: bool,
        model: str,
        trust_remote_code: bool,
        model_output: Path | None,
    ) -> int:
        """Write the newest global parameters, while the run trains or after it.

        A run of --model is written as a folder for `from_pretrained`, with its tokenizer. Any other run, or an output
        that ends in .safetensors, gives one file with the trained tensors for `load_state_dict`.
        """
        if (broker is None) == (run_dir is None):
            raise click.UsageError("give either --broker or --run-dir")
        with (
            nullcontext(BrokerEndpoint(str(broker), key))
            if run_dir is None
            else broker_of(run_dir, timeout) as endpoint
        ):
            parameters = fetch_parameters(endpoint, timeout)
        if parameters.record.task == PRETRAINED and output.suffix != ".safetensors":
            model_output = output
        elif merge:
            raise click.UsageError("--merge needs a run of --model, and a folder as --output")
        else:
            click.echo(write_parameters(parameters, output))
        if model_output is not None:
            own: dict[str, Scalar] = {"model": model or base_model_of(run_dir), "trust_remote_code": trust_remote_code}
            click.echo(write_model(parameters, model_output, own, merge=merge))
        return 0

    export.params.insert(1, key_option())
    return export


def read_description(path: Path) -> dict[str, Any]:
    """Read the isles metadata of a safetensors file without a tensor library. Raises UsageError for other files."""
    try:
        with path.open("rb") as file:
            length = int.from_bytes(file.read(8), "little")
            if length > HEADER_BYTES_MAX:
                raise ValueError(f"its header claims {length} bytes")
            description = json.loads(json.loads(file.read(length))["__metadata__"][METADATA_KEY])
    except FileNotFoundError:
        raise UsageError(
            f"there is no file {path}: a run writes it when it ends, `isles export` writes one while it runs"
        ) from None
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror or error}") from error
    except (ValueError, KeyError, TypeError) as error:
        raise UsageError(
            f"{path} is not a safetensors file written by isles ({type(error).__name__}: {error})"
        ) from error
    if not isinstance(description, dict) or not {"task", "task_settings", "seed"} <= description.keys():
        raise UsageError(f"{path} has no task metadata. Use a file written by `isles export`.")
    return description


@contextmanager
def broker_of(run_dir: Path, timeout: float) -> Iterator[BrokerEndpoint]:
    """Yield the broker of a run folder, starting a temporary one if the run is stopped."""
    from isles.ops.launcher.run_dir import RunFolder

    if not (run_dir / "store").is_dir():
        raise UsageError(f"{run_dir} is not a run folder: it has no store. Pass the --run-dir of `isles up`.")
    folder = RunFolder(run_dir)
    if folder.is_locked():
        endpoint = BrokerEndpoint(folder.read_state().address, key_in(run_dir))
        if _wait_for_broker(endpoint, folder.is_locked, timeout):
            yield endpoint
            return  # otherwise another command held the lock briefly
    with folder, temporary_broker(folder, timeout) as endpoint:
        yield endpoint


@contextmanager
def temporary_broker(folder: RunFolder, timeout: float) -> Iterator[BrokerEndpoint]:
    """Run a broker on the store of a locked run folder for the duration of the context."""
    from isles.ops.launcher.child_process import ChildProcess, child_environment
    from isles.ops.launcher.keys import make_run_keys
    from isles.ops.launcher.run_dir import choose_address

    address, key = choose_address(""), make_run_keys(folder.keys)
    arguments = ["broker", "--store", str(folder.store), "--port", str(address.control_port), "--exit-with-parent"]
    arguments += ["--log-file", str(folder.log("broker")), "--keys", str(folder.keys)]
    child = ChildProcess(arguments, output=folder.errors("broker"), environment=child_environment(1))
    endpoint = BrokerEndpoint(str(address), key)
    try:
        if not _wait_for_broker(endpoint, lambda: child.poll() is None, timeout):
            text = folder.last_output("broker") or f"the broker on {folder.store} ended: see {folder.log('broker')}"
            raise UsageError(text) if child.poll() == UsageError.exit_code else StoreError(text)
        yield endpoint
    finally:
        child.terminate()
        child.wait(timeout)
        child.close()
        folder.tidy()


def _wait_for_broker(endpoint: BrokerEndpoint, is_running: Callable[[], bool], timeout: float) -> bool:
    """Wait for a broker; return False if it exits. Raises UnreachableError after `timeout` seconds."""
    connection, deadline = endpoint.connect(), time.monotonic() + timeout
    try:
        while is_running():
            try:
                connection.wait_for_welcome(POLL_SECONDS, address=endpoint.address)
            except UnreachableError:
                if time.monotonic() >= deadline:
                    raise
            else:
                return True
    finally:
        connection.close()
    return False


def fetch_parameters(endpoint: BrokerEndpoint, timeout: float) -> GlobalParameters:
    """Fetch the newest version of every fragment."""
    from isles.workers.comm.global_parameters import ParameterFetcher

    address, connection = endpoint.address, endpoint.connect()
    try:
        record = connection.wait_for_welcome(timeout, address=address).welcome.run_record
        if record is None:
            raise UsageError(f"The broker at {address} has no parameters yet. Start a worker first.")
        parameters = ParameterFetcher(connection, record, address=address, timeout_seconds=timeout).newest()
    finally:
        connection.close()
    return parameters


def write_parameters(parameters: GlobalParameters, output: Path) -> str:
    """Write a safetensors file and return a message for the user."""
    from isles.ops.terminal.format import amount
    from isles.workers.training.saving import save_tensors

    if output.is_dir():
        raise UsageError(f"--output {output} is a directory. Pass a file name such as {output / 'model.safetensors'}.")
    save_tensors(parameters, output)
    num_values = sum(held.values.numel() for held in parameters.fragments.values())  # tied tensors count once
    return f"wrote {amount(num_values)} parameters to {output}"


def write_model(parameters: GlobalParameters, output: Path, own: Mapping[str, Scalar], *, merge: bool) -> str:
    """Write a folder for `from_pretrained` and return a message. `own` holds this machine's task settings."""
    from isles.workers.training.saving import save_folder

    record = parameters.record
    task = load_task(PRETRAINED, adopt(record.task_settings, own))
    model = task.build_model(record.seed)
    parameters.load_into(model)
    save_folder(task, model, parameters, output, merge=merge)
    return f"wrote the {'LoRA adapter' if record.task_settings.get('lora_rank') and not merge else 'model'} to {output}"


def base_model_of(run_dir: Path | None) -> str:
    """Return the `--model` with which `isles up` was started in this folder, or an empty text."""
    if run_dir is None or not (run_dir / "config.toml").is_file():
        return ""
    config = resolve(section_models(has_own_task=True), known=["task"], file=run_dir / "config.toml")
    return str(getattr(config.sections["task"], "model", ""))
