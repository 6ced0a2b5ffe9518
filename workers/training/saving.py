"""Write global parameters as a safetensors file, or as a model folder for `from_pretrained`."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from pathlib import Path
from typing import Any, Final

from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import nn

from isles.proto.errors import UsageError
from isles.proto.runtime.atomic_files import replacing
from isles.workers.comm.global_parameters import GlobalParameters
from isles.workers.tasks.base import METADATA_KEY

LAYOUT: Final = {"format": "pt"}
"""Marks the tensors as PyTorch's; some libraries refuse a file without it."""
FOLDER_DESCRIPTION: Final = "isles.json"
"""In a model folder: the run, task and versions that it holds, and the files that isles wrote."""


def save_tensors(parameters: GlobalParameters, output: Path) -> None:
    """Write the trained tensors under the model's own names, atomically. Raises UsageError if that fails."""
    tensors = {name: values.contiguous().clone() for name, values in parameters.tensors().items()}
    metadata = {**LAYOUT, METADATA_KEY: json.dumps(describe(parameters), sort_keys=True)}
    try:
        output.parent.mkdir(parents=True, exist_ok=True)
        with replacing(output, is_concurrent=True) as partial:
            save_file(tensors, partial, metadata=metadata)
            _sort_metadata(partial)
            partial.chmod(0o666 & ~_umask())  # the library makes files that only their owner can read
    except (OSError, SafetensorError) as error:
        raise _unwritable(output, error) from error


def save_folder(
    task: Any, model: nn.Module, parameters: GlobalParameters, output: Path, *, merge: bool = False
) -> None:
    """Write `model`, which holds `parameters`, with the task's `save`.

    The files of an earlier export are replaced once the new ones are complete; other files stay.

    Raises:
        UsageError: If the folder cannot be written, or holds a model that isles did not write.
    """
    try:
        earlier = _earlier_files(output)
        output.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=output, prefix=".partial-") as temporary:
            partial = Path(temporary)
            task.save(model, partial, merge=merge)
            names = sorted(path.name for path in partial.iterdir())
            description = json.dumps(describe(parameters) | {"files": names}, indent=2, sort_keys=True)
            (partial / FOLDER_DESCRIPTION).write_text(description + "\n", encoding="utf-8")
            for path in partial.glob("*.safetensors"):
                path.chmod(0o666 & ~_umask())
            for path in earlier:
                shutil.rmtree(path) if path.is_dir() else path.unlink()
            for name in (FOLDER_DESCRIPTION, *names):
                (partial / name).replace(output / name)
    except (OSError, SafetensorError) as error:
        raise _unwritable(output, error) from error


def _earlier_files(output: Path) -> list[Path]:
    present = [path for path in output.iterdir() if not path.name.startswith(".")] if output.exists() else []
    try:
        names = json.loads((output / FOLDER_DESCRIPTION).read_bytes())["files"] if present else []
    except (FileNotFoundError, ValueError, KeyError, TypeError) as error:
        raise UsageError(f"{output} is not empty and is not an earlier export. Choose another folder.") from error
    return [path for path in present if path.name in names]


def _unwritable(output: Path, error: Exception) -> UsageError:
    return UsageError(f"{output} cannot be written: {getattr(error, 'strerror', None) or error}")


def _sort_metadata(path: Path) -> None:
    """Sort the metadata so that equal parameters give equal files. safetensors writes it in random order."""
    with path.open("r+b") as file:
        length = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(length))
        header["__metadata__"] = dict(sorted(header["__metadata__"].items()))
        text = json.dumps(header, ensure_ascii=False, separators=(",", ":")).encode().ljust(length)
        assert len(text) == length, "nothing but the order has changed"
        file.seek(8)
        file.write(text)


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
        "task_settings": dict(record.task_settings),
        "corpus_digest": record.corpus_digest,
        "manifest_digest": record.manifest_digest,
        "tokens": parameters.tokens,
        "versions": [version for _, version in sorted(parameters.versions.items())],
    }
