"""Read the best model that an evaluator has kept, for `isles export --best` and `isles sample --best`."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from isles.ops.admin.export import read_description
from isles.ops.run_dir import RunFolder
from isles.proto.errors import UsageError
from isles.proto.manifest import Manifest
from isles.proto.messages import ReportInfo
from isles.proto.observability.validation import LOSS_NAME
from isles.proto.run_record import RunRecord
from isles.workers.trainer.tasks.base import METADATA_KEY
from isles.workers.trainer.training.saved_models import (
    BEST_FOLDER,
    RECORD_FILE,
    TRAINED_FOLDER,
    BestModel,
    read_best,
    trained_file,
)

if TYPE_CHECKING:
    from isles.workers.learner.comm.global_parameters import GlobalParameters


@dataclass(frozen=True)
class KeptBest:
    """A best model on this machine. Using it needs neither a broker nor a store."""

    folder: Path
    description: BestModel

    @classmethod
    def find(cls, path: Path) -> KeptBest | None:
        """Look in a folder of results, in an evaluator's `--save-dir`, and in `path` itself."""
        for folder in (RunFolder(path).intermediate_models / BEST_FOLDER, path / BEST_FOLDER, path):
            if (description := read_best(folder)) is not None:
                return cls(folder, description)
        return None

    @property
    def run_dir(self) -> Path:
        """The run folder, if the model is in one. It knows where the base model is."""
        return self.folder.resolve().parent.parent

    @property
    def file(self) -> Path:
        """The trained tensors. Raises UsageError if they were not kept."""
        if (file := trained_file(self.folder)) is None:
            raise UsageError(
                f"{self.folder} lacks {TRAINED_FOLDER}/, which isles writes since 0.7.0. Load the folder with "
                "transformers, peft or safetensors instead."
            )
        return file

    @contextmanager
    def open_parameters(self) -> Iterator[tuple[GlobalParameters, Callable[[], Sequence[ReportInfo]]]]:
        """Yield what `export.open_parameters` does for a run. Raises UsageError."""
        read_description(file := self.file)  # fails before the slow import of torch

        import torch
        from safetensors import SafetensorError, safe_open

        from isles.workers.learner.comm.global_parameters import FragmentValues, StreamedParameters

        try:
            record = RunRecord.model_validate_json((self.folder / TRAINED_FOLDER / RECORD_FILE).read_bytes())
            opened = safe_open(file, "pt")  # which stays readable if the evaluator replaces the folder
        except (OSError, ValueError, SafetensorError) as error:
            raise UsageError(f"The best model in {self.folder} is damaged: {error}") from error
        with opened as tensors:
            saved, manifest = json.loads(tensors.metadata()[METADATA_KEY]), Manifest.from_text(record.manifest)
            versions = dict(enumerate(saved["versions"]))

            def fetch(fragment: int) -> FragmentValues:
                pieces = [tensors.get_tensor(piece.name).flatten().float() for piece in manifest.slices(fragment)]
                return FragmentValues(versions[fragment], round(saved["tokens"]), torch.cat(pieces))

            best, reports = self.description, []
            if best.site_losses is None and best.round == record.round_of(versions):
                loss = best.validation_loss
                reports = [ReportInfo(seq=0, name=LOSS_NAME, value=loss, versions=versions, reporter="best", unix=0)]
            yield StreamedParameters(record, fetch), lambda: reports


def chosen_best(path: object, *, is_wanted: bool) -> KeptBest | None:
    """Return the best model if `--best` asks for it, or if `path` is its folder. Raises UsageError."""
    if not isinstance(path, Path):
        if is_wanted:
            raise UsageError("--best needs the folder that has the evaluator's models/best. Give it as --run-dir.")
        return None
    if not is_wanted and trained_file(path) is None:
        return None
    if (best := KeptBest.find(path)) is not None:
        return best
    raise UsageError(
        f"{path} has no models/best. A run keeps its best model with --early-stopping-patience or --save-best. "
        "Leave out --best to use the last one."
    )
