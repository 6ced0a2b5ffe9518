"""Keep the names of a run's saved results for those that no rollback has undone. Needs no tensor library.

An undone result is renamed, and gets its name back if the rollback is undone. `isles rollback` does that in a run
folder. The processes that write results repeat it when they join, since their folders may be on other machines.
"""

import json
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel

from isles.proto.errors import UsageError
from isles.proto.run.record import RunRecord
from isles.proto.runtime.file_locks import open_folder, wait_for_lock
from isles.proto.runtime.staging import clean_staging
from isles.workers.trainer.models.adapter_files import FOLDER_DESCRIPTION as FOLDER_DESCRIPTION  # noqa: PLC0414
from isles.workers.trainer.tasks.base import METADATA_KEY
from isles.workers.trainer.tasks.sharing import PROMPT_FILE, published

MODEL_FILE: Final = "model.safetensors"
SAVE_PREFIX: Final = "tokens-"
"""Intermediate models are named after their merged tokens."""
BEST_FOLDER: Final = "best"
EARLIER_BEST_PREFIX: Final = "best-before-"
"""With a site's name: the best model until that site validated, if the others find its successor worse."""
BEST_FILE: Final = "validation.json"
"""In those folders: the model's run, loss and tokens. A restarted evaluator replaces it only with a better one."""
TRAINED_FOLDER: Final = "trained"
"""In that folder: the trained tensors under their own names, unless they are the model itself, and `RECORD_FILE`."""
RECORD_FILE: Final = "run.json"
MERGED_BEST: Final = "merged-best"
"""The name that the summary suggests for the best adapter merged into its base. No rollback renames it."""
FINISHED_PREFIX: Final = "finished-"
"""With its round, names the folder with the result of a run that then trained on. No rollback renames it."""
HEADER_BYTES_MAX: Final = 100 << 20
"""Header limit of the safetensors library."""

_WEIGHTS: Final = re.compile(r"(adapter_)?model.*\.safetensors")
_RESULT: Final = re.compile(
    r"(?:undone-\d+-)?(?P<name>model|model\.safetensors|merged|summary\.json|tokens-\d+|best-before-.+)"
    r"|best(?:-undone-\d+)?"
)
"""The names under which isles saves results or suggests to, and those that they have while undone."""


class BestModel(BaseModel):
    """The content of `BEST_FILE`."""

    run: str
    validation_loss: float
    site_losses: dict[str, float] | None = None
    is_exact: bool | None = None
    """Whether the sites have validated exactly these weights. Both are None if the loss is the evaluator's."""
    validation_digest: str | None = None
    """Digest of the evaluator's examples. None if it is unknown, or if they are private."""
    tokens: int = 0
    round: int = 1
    """Before 0.5.0 it was not recorded, and only round 0 was a rollback point."""


def read_best(folder: Path) -> BestModel | None:
    """Describe the best model in `folder`, or return None if it holds none."""
    try:
        return BestModel.model_validate_json((folder / BEST_FILE).read_bytes())
    except OSError, ValueError:
        return None


def earlier_bests(models: Path) -> dict[Path, BestModel]:
    """Return the best models in `models` that a new site has displaced."""
    return {path: best for path in sorted(models.glob(f"{EARLIER_BEST_PREFIX}*")) if (best := read_best(path))}


def trained_file(best: Path) -> Path | None:
    """Return the trained tensors in the folder of a best model. Before 0.7.0, they were not kept for reuse."""
    if not (best / TRAINED_FOLDER / RECORD_FILE).is_file():
        return None
    return file if (file := best / TRAINED_FOLDER / MODEL_FILE).is_file() else best / MODEL_FILE


def write_record_file(record: RunRecord, folder: Path) -> None:
    """Write `RECORD_FILE` without secrets, since users publish such a folder whole. Raises OSError."""
    public = record.model_copy(update={"task_settings": published(record.task_settings)})
    (folder / RECORD_FILE).write_text(public.model_dump_json(), encoding="utf-8")


def is_result(name: str) -> bool:
    """Return whether isles saves a result under this name, or suggests to."""
    return name in (MERGED_BEST, PROMPT_FILE) or bool(
        _RESULT.fullmatch(name) or re.fullmatch(rf"{FINISHED_PREFIX}\d+", name)
    )


def protect_models(output: Path, models: Iterable[object]) -> None:
    """Raise UsageError if writing `output` would change one of the model folders that a run was started from."""
    target = output.resolve()
    for folder in (Path(str(model)).expanduser().resolve() for model in models if model):
        weights = [path.resolve() for path in folder.glob("*.safetensors") if _WEIGHTS.fullmatch(path.name)]
        homes = [home for path in weights for home in (path.parent, folder, folder.parent)]
        is_beside = _WEIGHTS.fullmatch(output.name) and _is_same_folder(output.parent, folder)
        if is_beside or target in weights or any(_is_same_folder(target, home) for home in homes):
            raise UsageError(
                f"Writing {output} would change {folder}, which this run was started from and still needs. "
                "Export to another --output."
            )


def _is_same_folder(first: Path, second: Path) -> bool:
    """Unlike equal paths, this also holds for two mounts of a folder."""
    return os.path.isdir(first) and os.path.isdir(second) and first.samefile(second)


def read_metadata(path: Path) -> Any:
    """Read the isles metadata of a safetensors file. Raises OSError, ValueError, KeyError or TypeError."""
    with path.open("rb") as file:
        length = int.from_bytes(file.read(8), "little")
        if length > HEADER_BYTES_MAX:
            raise ValueError(f"its header claims {length} bytes")
        return json.loads(json.loads(file.read(length))["__metadata__"][METADATA_KEY])


def saved_round(path: Path, record: RunRecord) -> int | None:
    """Return the round of a saved model or summary, or None if `path` is no result of this run."""
    if (best := read_best(path)) is not None:
        return best.round if best.run == record.run else None
    with suppress(OSError, ValueError, KeyError, TypeError):
        if path.suffix == ".json":
            values = json.loads(path.read_bytes())
            number = values["rounds_committed"]
        else:
            has_description = (path / FOLDER_DESCRIPTION).exists()
            file = path / MODEL_FILE if path.is_dir() else path
            values = json.loads((path / FOLDER_DESCRIPTION).read_bytes()) if has_description else read_metadata(file)
            number = record.round_of(dict(enumerate(values["versions"])))
        return int(number) if values["run"] == record.run else None
    return None


def sort_results(folder: Path, record: RunRecord) -> list[str]:
    """Sort the results in a run's folder and its `models` folder, as `sort_folder` does."""
    return [*sort_folder(folder, record), *sort_folder(folder / "models", record)]


def sort_folder(folder: Path, record: RunRecord) -> list[str]:
    """Set undone results aside, bring back the others, and remove what killed saves have left.

    Returns:
        A sentence for each result that was renamed, or could not be.
    """
    clean_staging(folder)
    if not record.rollbacks or not folder.is_dir():
        return []
    texts: list[str] = []
    try:
        with open_folder(folder) as descriptor:
            with suppress(OSError):  # not all file systems lock folders
                wait_for_lock(descriptor)
            for name, rounds in _find_results(folder, record).items():
                for old, new in _moves(folder / name, rounds, record):
                    old.rename(new)
                    texts.append(f"Renamed {old} to {new.name}.")
    except OSError as error:
        texts.append(f"warning: {folder} may still hold models that the rollback has undone: {error}")
    return texts


def _find_results(folder: Path, record: RunRecord) -> dict[str, dict[Path, int]]:
    """Return each usual name with the results that have or had it, and their rounds."""
    found: dict[str, dict[Path, int]] = defaultdict(dict)
    for path in sorted(folder.iterdir()):
        if (match := _RESULT.fullmatch(path.name)) and (number := saved_round(path, record)) is not None:
            name = match["name"] or BEST_FOLDER
            # An earlier run of the same name may have set it aside.
            if path.name == name or any(one.to_round < number < one.at_round for one in record.rollbacks):
                found[name][path] = number
    return found


def _moves(usual: Path, rounds: dict[Path, int], record: RunRecord) -> Iterator[tuple[Path, Path]]:
    """Give the usual name to the newest result that is not undone."""
    if (is_best := usual.name == BEST_FOLDER) or usual.name.startswith(EARLIER_BEST_PREFIX):
        record = record.model_copy(update={"rollbacks": tuple(one for one in record.rollbacks if not one.keeps_best)})
    current = [path for path, number in rounds.items() if not record.is_undone(number)]
    newest = max(current, key=lambda path: (rounds[path], path == usual), default=None)
    if usual in rounds and newest != usual:
        name = f"{BEST_FOLDER}-undone-{rounds[usual]}" if is_best else f"undone-{rounds[usual]}-{usual.name}"
        yield usual, usual.with_name(name)
    if newest is not None and not usual.exists():
        yield newest, usual
