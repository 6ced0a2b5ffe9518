"""`isles export`: the global parameters as a model folder or a safetensors file."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from isles.brokers.store.urls import IndexUrl
from isles.ops.cli.options import Number, Timeout
from isles.ops.cli.store_options import PLACE
from isles.ops.monitor.client import BrokerEndpoint, key_in, key_option
from isles.ops.settings import section_models
from isles.proto.config.loader import resolve, variable_name
from isles.proto.errors import IslesError, StoreError, UnreachableError, UsageError
from isles.proto.messages import AskStatus, ReportInfo, Status
from isles.proto.run_record import Scalar
from isles.workers.tasks.base import METADATA_KEY, PRETRAINED, SHARD_BYTES
from isles.workers.tasks.discovery import load_task
from isles.workers.tasks.sharing import adopt

if TYPE_CHECKING:
    from isles.brokers.store.places import Place
    from isles.ops.run_dir import RunFolder
    from isles.workers.comm.global_parameters import FragmentValues, GlobalParameters

HEADER_BYTES_MAX: Final = 100 << 20
"""Header limit of the safetensors library."""

PROGRESS_SECONDS: Final = 30.0
"""Interval between progress lines."""

POLL_SECONDS: Final = 0.5
"""Interval between liveness checks while waiting for a broker."""


def build(name: str) -> click.Command:

    @click.command(name)
    @click.option("--broker", default=None, metavar="ADDRESS", help="Export from the broker at this address.")
    @click.option(
        "--run-dir",
        default=None,
        type=PLACE,
        metavar="DIR",
        help="Also a store folder or an index URL. The run may be live or stopped.",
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
    @click.option("--merge", is_flag=True, help="Merge a LoRA adapter into its base model.")
    @click.option(
        "--model",
        default="",
        envvar=variable_name("task.model"),
        metavar="DIR",
        help="Local copy of the base model, if the run was started from a folder on another machine.",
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
    @click.option("--model-output", type=click.Path(path_type=Path), hidden=True)  # `isles up` writes both forms
    def export(
        *,
        broker: str | None,
        key: Path | None,
        run_dir: Path | IndexUrl | None,
        output: str,
        shard_bytes: int | None,
        timeout: float,
        merge: bool,
        model: str,
        chat_template: str,
        trust_remote_code: bool,
        model_output: Path | None,
    ) -> int:
        """Write the newest global parameters, while the run trains or after it.

        A run of --model is written as a folder for `from_pretrained`, with its tokenizer. Any other run, or an output
        that ends in .safetensors, gives one file with the trained tensors for `load_state_dict`. An output that
        ends in / gives them as shards with an index.
        """
        if (broker is None) == (run_dir is None):
            raise click.UsageError("give either --broker or --run-dir")
        path = Path(output)
        is_file = path.suffix == ".safetensors"
        if is_file and shard_bytes:
            raise click.UsageError("--shard-bytes needs a folder as --output")
        with _open_parameters(run_dir or BrokerEndpoint(str(broker), key), timeout) as (parameters, read_reports):
            file = None
            if parameters.record.task == PRETRAINED and not is_file:
                model_output = path
            elif merge:
                raise click.UsageError("--merge needs a run of --model, and a folder as --output")
            elif shard_bytes or output.endswith(os.sep):
                click.echo(write_parameters(parameters, path, shard_bytes or SHARD_BYTES))
            else:
                click.echo(write_parameters(parameters, file := path))
            if model_output is not None:
                own = local_settings(run_dir, model, chat_template) | {"trust_remote_code": trust_remote_code}
                size, reports = shard_bytes or SHARD_BYTES, read_reports()
                click.echo(write_model(parameters, model_output, own, file, size, merge=merge, reports=reports))
        return 0

    export.params.insert(1, key_option())
    return export


@contextmanager
def _open_parameters(
    source: Path | IndexUrl | BrokerEndpoint, timeout: float
) -> Iterator[tuple[GlobalParameters, Callable[[], Sequence[ReportInfo]]]]:
    """Yield the parameters, and a function that reads the newest reports.

    A run folder is read through its broker, and a store folder or a shared store directly.
    """
    with ExitStack() as stack:
        if isinstance(source, Path) and (source / "store").is_dir():
            source = stack.enter_context(broker_of(source, timeout))
        if isinstance(source, BrokerEndpoint):
            yield stack.enter_context(stream_parameters(source, timeout)), partial(_ask_reports, source, timeout)
        else:
            from isles.brokers.store.places import store_of

            place = store_of(source) if isinstance(source, Path) else source  # fails before the slow import of torch
            from isles.ops.admin.stored_parameters import read_parameters

            yield read_parameters(place), partial(_stored_reports, place)


def _ask_reports(endpoint: BrokerEndpoint, timeout: float) -> Sequence[ReportInfo]:
    """Return the newest reports, or none: a model card without a loss is no reason to fail."""
    from isles.workers.comm.global_parameters import ASK_SECONDS, ask

    with closing(endpoint.connect()) as connection, suppress(IslesError):
        request = AskStatus(wants_newest=True)
        return ask(connection, request, Status, min(timeout, ASK_SECONDS), address=endpoint.address).reports
    return ()


def _stored_reports(place: Place) -> Sequence[ReportInfo]:
    from isles.brokers.monitoring.status import REPORTS_BYTES_MAX, REPORTS_MAX
    from isles.brokers.store.places import read_store

    with read_store(place) as store:
        return store.index.reports(0, REPORTS_MAX, REPORTS_BYTES_MAX, are_newest=True)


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
    from isles.ops.run_dir import RunFolder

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
    from isles.ops.run_dir import choose_address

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


@contextmanager
def stream_parameters(endpoint: BrokerEndpoint, timeout: float) -> Iterator[GlobalParameters]:
    """Yield the newest parameters, whose fragments are fetched one at a time while they are read."""
    from isles.workers.comm.global_parameters import ParameterFetcher, StreamedParameters

    address, connection = endpoint.address, endpoint.connect()
    try:
        welcome = connection.wait_for_welcome(timeout, address=address).welcome
        if (record := welcome.run_record) is None:
            raise UsageError(f"The broker at {address} has no parameters yet. Start a worker first.")
        fetcher = ParameterFetcher(connection, record, address=address, timeout_seconds=timeout)
        shown_at = time.monotonic()

        def fetch(fragment: int) -> FragmentValues:
            nonlocal shown_at
            if fragment and time.monotonic() - shown_at >= PROGRESS_SECONDS:
                shown_at = time.monotonic()
                click.echo(f"exported {fragment} of {len(welcome.heads)} fragments", err=True)
            return fetcher.fragment(fragment)

        yield StreamedParameters(record, fetch)
    finally:
        connection.close()


def write_parameters(parameters: GlobalParameters, output: Path, shard_bytes: int | None = None) -> str:
    """Write a safetensors file, or a folder of shards of `shard_bytes`, and return a message for the user."""
    from isles.ops.format import amount
    from isles.workers.training.saving import save_shards, save_tensors

    if shard_bytes:
        save_shards(parameters, output, shard_bytes)
    elif output.is_dir():
        raise UsageError(
            f"--output {output} is a directory. Pass a file name such as {output / 'model.safetensors'}, or "
            f"{output}{os.sep} for shards."
        )
    else:
        save_tensors(parameters, output)
    num_values = sum(fragment.num_values for fragment in parameters.manifest.fragments)  # tied tensors count once
    return f"wrote {amount(num_values)} parameters to {output}"


def write_model(
    parameters: GlobalParameters,
    output: Path,
    own: Mapping[str, Scalar],
    file: Path | None,
    shard_bytes: int,
    *,
    merge: bool,
    reports: Sequence[ReportInfo] = (),
) -> str:
    """Write a folder for `from_pretrained` and return a message.

    `own` holds this machine's task settings, and `file` is where `parameters` were just written, if anywhere.
    """
    from isles.workers.training.saving import save_pretrained

    record = parameters.record
    task = load_task(PRETRAINED, adopt(record.task_settings, own))
    save_pretrained(task, parameters, output, file=file, merge=merge, shard_bytes=shard_bytes, reports=reports)
    return f"wrote the {'LoRA adapter' if record.task_settings.get('lora_rank') and not merge else 'model'} to {output}"


def local_settings(run_dir: Path | IndexUrl | None, model: str = "", chat_template: str = "") -> dict[str, Scalar]:
    """Return the given `--model` and `--chat-template`, or else those with which `isles up` was started in a folder."""
    if isinstance(run_dir, Path) and (run_dir / "config.toml").is_file():
        from isles.ops.run_dir import RunFolder

        config = resolve(section_models(has_own_task=True), known=["task"], file=run_dir / "config.toml")
        model = model or str(getattr(config.sections["task"], "model", ""))
        if not chat_template and (original := getattr(config.sections["task"], "chat_template", "")):
            saved = RunFolder(run_dir).model_dir / "chat_template.jinja"  # the original may have been edited since
            chat_template = str(saved if saved.is_file() else original)
    return {"model": model, "chat_template": chat_template}
