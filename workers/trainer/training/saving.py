"""Write global parameters as a safetensors file, as shards, or as a model folder for `from_pretrained`."""

import json
import os
import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import nn

from isles.proto.errors import ManifestMismatchError, UsageError
from isles.proto.messages import ReportInfo
from isles.proto.observability.validation import LOSS_NAME, examples_of
from isles.proto.rules.sizing import bytes_text
from isles.proto.runtime.atomic_files import change_mode
from isles.proto.runtime.resources import free_disk_bytes
from isles.proto.runtime.staging import clean_staging, staged_file, staged_folder
from isles.workers.learner.comm.global_parameters import GlobalParameters
from isles.workers.trainer.tasks.base import METADATA_KEY, SHARD_BYTES, BaseTask
from isles.workers.trainer.tasks.model_card import CARD_FILE, model_card
from isles.workers.trainer.tasks.sharing import published
from isles.workers.trainer.training.saved_models import (
    BEST_FILE,
    BEST_FOLDER,
    FOLDER_DESCRIPTION,
    MODEL_FILE,
    TRAINED_FOLDER,
    BestModel,
    protect_models,
    read_best,
    write_record_file,
)
from isles.workers.trainer.training.tensor_files import Specs, TensorFile, exported_specs, num_bytes, split_into_shards

LAYOUT: Final = {"format": "pt"}
"""Marks the tensors as PyTorch's; some libraries refuse a file without it."""
SHARD_INDEX: Final = "model.safetensors.index.json"
FORMER_DEBRIS: Final = re.compile(r"\.partial-\w{8}|model\.safetensors\.[0-9a-f]{8}\.tmp")
NUMBER_CHARACTERS_MAX: Final = 24
"""Room in a header for each version and for the token count, which are known only after the last tensor."""


def save_tensors(parameters: GlobalParameters, output: Path) -> None:
    """Write the trained tensors under the model's own names, atomically. Raises UsageError if that fails."""
    try:
        output.parent.mkdir(parents=True, exist_ok=True)
        check_space(parameters, output)
        with staged_file(output) as partial:
            _write_files(parameters, {partial: exported_specs(parameters.manifest)})
    except OSError as error:
        raise _unwritable(output, error) from error


def save_shards(parameters: GlobalParameters, output: Path, shard_bytes: int = SHARD_BYTES) -> None:
    """Write the trained tensors into a folder, with an index if they take several files. Raises UsageError."""
    specs = exported_specs(parameters.manifest)
    shards = split_into_shards(specs, shard_bytes)
    with _replacing_folder(parameters, output) as partial:
        check_space(parameters, output)
        _write_files(parameters, {partial / file: shard for file, shard in shards.items()})
        if len(shards) > 1:
            index = {
                "metadata": {"total_size": sum(map(num_bytes, specs.values()))},
                "weight_map": {name: file for file, shard in shards.items() for name in shard},
            }
            (partial / SHARD_INDEX).write_text(json.dumps(index, indent=2) + "\n", encoding="utf-8")


def save_folder(
    task: BaseTask,
    model: nn.Module,
    parameters: GlobalParameters,
    output: Path,
    best: BestModel | None = None,
    *,
    is_bare: bool = False,
) -> None:
    """Write `model`, which holds `parameters`, with the task's `export` or else as one file. Raises UsageError.

    The `best` model also gets what `isles export --best` needs, so that it works without the run's store.
    `is_bare` asks for the one file in any case.
    """
    has_folder = task.exports_folder and not is_bare
    with _replacing_folder(parameters, output, task.pretrained if task.exports_folder else None) as partial:
        if has_folder:
            task.export(model, partial)
        else:
            check_space(parameters, partial)
            _write_files(parameters, {partial / MODEL_FILE: exported_specs(parameters.manifest)})
        if task.pretrained is not None and not is_bare:
            _write_card(parameters, partial, ())
        if best is None:
            return
        (partial / BEST_FILE).write_text(best.model_dump_json(indent=2, exclude_none=True) + "\n", encoding="utf-8")
        (trained := partial / TRAINED_FOLDER).mkdir(exist_ok=True)
        write_record_file(parameters.record, trained)
        if has_folder:
            check_space(parameters, partial)
            _write_files(parameters, {trained / MODEL_FILE: exported_specs(parameters.manifest)})


def save_pretrained(
    task: Any,
    parameters: GlobalParameters,
    output: Path,
    *,
    file: Path | None,
    merge: bool,
    shard_bytes: int,
    reports: Sequence[ReportInfo] = (),
    dtype: str = "",
) -> None:
    """Write a folder for `from_pretrained`. `file` is an export of `parameters`, if there is one. Raises UsageError.

    transformers must do the writing, since it renames and splits some tensors. It gets them as a memory-mapped file.
    The model card gives the validation loss if `reports` has one for exactly these versions, and nothing is rounded.
    """
    task.saved_dtype(merge=merge, dtype=dtype)  # refuses a wrong dtype before the slow work
    with _replacing_folder(parameters, output, task) as partial, tempfile.TemporaryDirectory(dir=partial) as scratch:
        check_space(parameters, output, num_copies=1 if file else 2)
        manifest = parameters.manifest
        is_whole = exported_specs(manifest).keys() == manifest.names  # otherwise the base model supplies the rest
        model = task.build_skeleton() if is_whole else task.build_for_export(parameters.record.seed)
        if file is None:
            file = Path(scratch) / "model.safetensors"
            _write_files(parameters, {file: exported_specs(manifest)})
        mapped = load_file(file)
        tensors = {name: mapped[manifest.aliases.get(name, name)] for name in mapped}
        own = model.state_dict()
        for name in sorted(tensors.keys() | (own.keys() if is_whole else set())):
            if name not in own or name not in tensors or own[name].shape != tensors[name].shape:
                raise ManifestMismatchError(
                    f"Tensor {name!r} differs between run {parameters.record.run} and the local model. Use the "
                    "workers' version of transformers."
                )
        model.load_state_dict(tensors, strict=False, assign=is_whole)
        task.save(model, partial, merge=merge, shard_bytes=shard_bytes, dtype=dtype)
        saved_dtype = task.saved_dtype(merge=not _holds_adapter(partial), dtype=dtype)
        _write_card(parameters, partial, reports, is_rounded=saved_dtype != torch.float32)


def _holds_adapter(folder: Path) -> bool:
    return (folder / "adapter_config.json").exists()


def _write_card(
    parameters: GlobalParameters, folder: Path, reports: Sequence[ReportInfo], *, is_rounded: bool = False
) -> None:
    own = [one for one in reports if one.name == LOSS_NAME and one.versions == parameters.versions]
    card = model_card(
        parameters.record,
        parameters.tokens_trained,
        own[-1].value if own else None,
        is_adapter=_holds_adapter(folder),
        is_rounded=is_rounded,
        num_validated=examples_of(own[-1]) if own else None,
    )
    (folder / CARD_FILE).write_text(card, encoding="utf-8")


def _write_files(parameters: GlobalParameters, layout: Mapping[Path, Specs]) -> None:
    def metadata() -> dict[str, str]:
        return {**LAYOUT, METADATA_KEY: json.dumps(describe(parameters), sort_keys=True)}

    room = len(json.dumps(metadata())) + NUMBER_CHARACTERS_MAX * (len(parameters.manifest.fragments) + 1)
    files = {path: TensorFile(path, specs, room) for path, specs in layout.items()}
    file_of = {name: files[path] for path, specs in layout.items() for name in specs}
    for name, tensor in parameters.each_tensor():
        file_of[name].write(name, tensor)
    for file in files.values():
        file.finish(metadata())


def check_space(parameters: GlobalParameters, output: Path, num_copies: int = 1) -> None:
    """Raise UsageError unless the disk has room for this many copies of the trained tensors."""
    needed = num_copies * sum(map(num_bytes, exported_specs(parameters.manifest).values()))
    if needed > (free := free_disk_bytes(output)):
        raise UsageError(
            f"{output} cannot be written: it needs {bytes_text(needed)}, and its disk has {bytes_text(free)} free. "
            "Free some space, or export to another disk."
        )


@contextmanager
def _replacing_folder(parameters: GlobalParameters, output: Path, pretrained: Any = None) -> Iterator[Path]:
    """Yield a temporary folder, and move its files to `output` together with a description of `parameters`.

    The files of an earlier export are replaced in one step, once the new ones are complete; other files stay.

    Raises:
        UsageError: If the folder cannot be written, holds a model that isles did not write, or is one that the
            `pretrained` task loads.
    """
    protect_models(output, pretrained.model_folders if pretrained else ())
    try:
        clean_staging(output.parent)  # which may put the earlier export back
        earlier = _earlier_files(output)
        with staged_folder(output, earlier) as partial:
            yield partial
            if (output / CARD_FILE).exists() and CARD_FILE not in earlier:  # the user's own
                (partial / CARD_FILE).unlink(missing_ok=True)
            names = sorted(path.name for path in partial.iterdir())
            base = pretrained.describe_base() if pretrained else {}
            description = json.dumps(describe(parameters) | base | {"files": names}, indent=2, sort_keys=True)
            (partial / FOLDER_DESCRIPTION).write_text(description + "\n", encoding="utf-8")
            for path in partial.glob("*.safetensors"):
                change_mode(path, 0o666 & ~_umask())
    except (OSError, SafetensorError) as error:
        raise _unwritable(output, error) from error


def _earlier_files(output: Path) -> list[str]:
    """Return what an earlier export has left in a folder, including the debris of a release before 0.6.0."""
    entries = [path.name for path in output.iterdir()] if output.exists() else []
    debris = [name for name in entries if FORMER_DEBRIS.fullmatch(name)]
    present = [name for name in entries if not name.startswith(".") and name not in debris]
    is_best = output.name == BEST_FOLDER and read_best(output) is not None
    if is_best and FOLDER_DESCRIPTION not in present:  # theirs may have no description
        return [MODEL_FILE, BEST_FILE, *debris]
    try:
        names = json.loads((output / FOLDER_DESCRIPTION).read_bytes())["files"] if present else []
    except (FileNotFoundError, ValueError, KeyError, TypeError) as error:
        raise UsageError(f"{output} is not empty and is not an earlier export. Choose another folder.") from error
    return [*(name for name in present if name in names), *debris]


def _unwritable(output: Path, error: Exception) -> UsageError:
    return UsageError(f"{output} cannot be written: {getattr(error, 'strerror', None) or error}")


def _umask() -> int:
    """Return the process's umask, which can be read only by setting it."""
    mask = os.umask(0o077)
    os.umask(mask)
    return mask


def describe(parameters: GlobalParameters) -> dict[str, object]:
    """Return the export's metadata. The task and its settings suffice to rebuild the model."""
    record = parameters.record
    return {
        "run": record.run,
        "seed": record.seed,
        "task": record.task,
        "task_settings": published(record.task_settings),
        "corpus_digest": record.corpus_digest,
        "manifest_digest": record.manifest_digest,
        "tokens": parameters.tokens,
        "versions": [version for _, version in sorted(parameters.versions.items())],
    }
