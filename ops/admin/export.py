"""Read the global parameters from a broker or a store, and write them as a model folder or safetensors."""

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from isles.brokers.store.urls import IndexUrl
from isles.ops.admin.withheld import keep_prompt
from isles.ops.format import amount
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.run_dir import RunFolder
from isles.ops.settings import section_models
from isles.proto.config.loader import resolve, variable_name
from isles.proto.errors import IslesError, UsageError
from isles.proto.messages import AskStatus, ReportInfo, Status
from isles.proto.run.local_tensors import missing_tensors
from isles.proto.run.record import Scalar
from isles.proto.runtime.advice import advised
from isles.workers.trainer.models.adapter_files import ADAPTER_CONFIG
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.tasks.sharing import adopt, adopt_custom
from isles.workers.trainer.training.saved_models import read_metadata
lazy from isles.brokers.core.status import REPORTS_BYTES_MAX, REPORTS_MAX
lazy from isles.brokers.store.places import Place, query_index, store_of
lazy from isles.ops.admin.stored_parameters import read_parameters
lazy from isles.workers.learner.comm.global_parameters import (
    ASK_SECONDS,
    FragmentValues,
    GlobalParameters,
    ParameterFetcher,
    StreamedParameters,
    ask,
)
lazy from isles.workers.trainer.training.saving import save_folder, save_pretrained, save_shards, save_tensors

PROGRESS_SECONDS: Final = 30.0
"""Interval between progress lines."""


@contextmanager
def open_parameters(
    source: Path | IndexUrl | BrokerEndpoint, timeout: float, on_progress: Callable[[str], None] | None = None
) -> Iterator[tuple[GlobalParameters, Callable[[], Sequence[ReportInfo]]]]:
    """Yield the parameters of a broker, a store folder or a shared store, and a reader of the newest reports."""
    if isinstance(source, BrokerEndpoint):
        with stream_parameters(source, timeout, on_progress) as parameters:
            yield parameters, partial(_ask_reports, source, timeout)
        return
    place = store_of(source) if isinstance(source, Path) else source  # fails before the slow import of torch
    yield read_parameters(place), partial(_stored_reports, place)


def _ask_reports(endpoint: BrokerEndpoint, timeout: float) -> Sequence[ReportInfo]:
    """Return the newest reports, or none: a model card without a loss is no reason to fail."""
    with closing(endpoint.connect()) as connection, suppress(IslesError):
        request = AskStatus(wants_newest=True)
        return ask(connection, request, Status, min(timeout, ASK_SECONDS), address=endpoint.address).reports
    return ()


def _stored_reports(place: Place) -> Sequence[ReportInfo]:
    return query_index(place, lambda index: index.reports(0, REPORTS_MAX, REPORTS_BYTES_MAX, are_newest=True))


def read_description(path: Path) -> dict[str, Any]:
    """Read the isles metadata of a safetensors file without a tensor library. Raises UsageError for other files."""
    try:
        description = read_metadata(path)
    except FileNotFoundError:
        raise UsageError(
            f"there is no file {path}: a run writes it when it ends, {advised('export')} writes one while it runs"
        ) from None
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror or error}") from error
    except (ValueError, KeyError, TypeError) as error:
        raise UsageError(
            f"{path} is not a safetensors file written by isles ({type(error).__name__}: {error})"
        ) from error
    if not isinstance(description, dict) or not {"task", "task_settings", "seed"} <= description.keys():
        raise UsageError(f"{path} has no task metadata. Use a file written by {advised('export')}.")
    return description


@contextmanager
def stream_parameters(
    endpoint: BrokerEndpoint, timeout: float, on_progress: Callable[[str], None] | None = None
) -> Iterator[GlobalParameters]:
    """Yield the newest parameters, whose fragments are fetched one at a time while they are read."""
    address, connection = endpoint.address, endpoint.connect()
    try:
        welcome = connection.wait_for_welcome(timeout, address=address).welcome
        if (record := welcome.run_record) is None:
            raise UsageError(f"The broker at {address} has no parameters yet. Start a worker first.")
        fetcher = ParameterFetcher(connection, record, address=address, timeout_seconds=timeout)
        shown_at = time.monotonic()

        def fetch(fragment: int) -> FragmentValues:
            nonlocal shown_at
            if on_progress and fragment and time.monotonic() - shown_at >= PROGRESS_SECONDS:
                shown_at = time.monotonic()
                on_progress(f"exported {fragment} of {len(welcome.heads)} fragments")
            return fetcher.fragment(fragment)

        yield StreamedParameters(record, fetch)
    finally:
        connection.close()


def write_parameters(parameters: GlobalParameters, output: Path, shard_bytes: int | None = None) -> str:
    """Write a safetensors file, or a folder of shards of `shard_bytes`, and return a message for the user."""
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
    text = f"wrote {amount(num_values)} parameters to {output}"
    if missing := missing_tensors(parameters.record.task_settings):
        text += f"\nIt lacks {missing}. Load it into a site's model with strict=False."
    return text


def write_model(
    parameters: GlobalParameters,
    output: Path,
    own: Mapping[str, Scalar],
    file: Path | None,
    shard_bytes: int,
    *,
    merge: bool,
    reports: Sequence[ReportInfo] = (),
    dtype: str = "",
    task_name: str = "",
) -> str:
    """Write the task's folder, such as one for `from_pretrained`, and return a message.

    `own` holds this machine's task settings, and `file` is where `parameters` were just written, if anywhere.
    `task_name` is the custom task that the user allows to run.
    """
    record = parameters.record
    if missing := missing_tensors(record.task_settings):
        raise UsageError(
            f"Run {record.run} lacks {missing}, so it is no whole model. Pass an --output that ends in .safetensors, "
            "or save the model in a site's script."
        )
    if kind_of(record.task).is_built_in:
        task = load_task(record.task, adopt(record.task_settings, own))
    elif task_name == record.task:
        given = {name: value for name, value in own.items() if value}
        task = load_task(task_name, adopt_custom(record.task_settings, given))
    else:
        raise UsageError(
            f"The folder of run {record.run} is written by the task {record.task!r}. Pass --task {record.task!r} if "
            "you trust that code, or an --output that ends in .safetensors."
        )
    if task.pretrained is None:
        if merge or dtype:
            raise UsageError("--merge and --dtype need a run of --model, or of a task derived from TransformersTask.")
        model = task.build_model(record.seed)
        parameters.load_into(model)
        save_folder(task, model.eval(), parameters, output)
        return f"wrote the model to {output}"
    if file is not None:  # both forms are written only among a run's results
        keep_prompt(record.task_settings, file.parent)
    save_pretrained(
        task.pretrained,
        parameters,
        output,
        file=file,
        merge=merge,
        shard_bytes=shard_bytes,
        reports=reports,
        dtype=dtype,
    )
    return f"wrote the {'LoRA adapter' if (output / ADAPTER_CONFIG).exists() else 'model'} to {output}"


def local_settings(
    run_dir: Path | IndexUrl | None, model: str = "", chat_template: str = "", base_model: str = ""
) -> dict[str, Scalar]:
    """Return the given paths of the model's files, or else those with which `isles up` was started in a folder.

    Without such a folder, the settings' variables apply.
    """
    if isinstance(run_dir, Path) and (run_dir / "config.toml").is_file():
        config = resolve(section_models(has_own_task=True), known=["task"], file=run_dir / "config.toml")
        model = model or str(getattr(config.sections["task"], "model", ""))
        base_model = base_model or str(getattr(config.sections["task"], "base_model", ""))
        if not chat_template and (original := getattr(config.sections["task"], "chat_template", "")):
            saved = RunFolder(run_dir).model_dir / "chat_template.jinja"  # the original may have been edited since
            chat_template = str(saved if saved.is_file() else original)
    given = {"model": model, "base_model": base_model, "chat_template": chat_template}
    return {name: path or os.environ.get(variable_name(f"task.{name}"), "") for name, path in given.items()}
