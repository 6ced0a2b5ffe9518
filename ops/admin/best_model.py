"""Read a run's best model or an earlier result, for `isles export` and `isles sample`."""

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

lazy import torch
lazy from safetensors import SafetensorError, safe_open

from isles.ops.admin.export import read_description
from isles.ops.admin.withheld import with_secrets
from isles.ops.run_dir import RunFolder
from isles.proto.errors import UsageError
from isles.proto.messages import ReportInfo
from isles.proto.observability.validation import LOSS_NAME
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import RunRecord, parse_stored_record
from isles.workers.trainer.tasks.base import METADATA_KEY
from isles.workers.trainer.training.saved_models import (
    BEST_FOLDER,
    FINISHED_PREFIX,
    MODEL_FILE,
    RECORD_FILE,
    TRAINED_FOLDER,
    BestModel,
    read_best,
    trained_file,
)
lazy from isles.brokers.core.ledger import run_record
lazy from isles.brokers.store.places import query_index
lazy from isles.workers.learner.comm.global_parameters import FragmentValues, GlobalParameters, StreamedParameters
lazy from isles.workers.learner.tensors.slots import rows_of, values_of


@dataclass(frozen=True)
class KeptModel(ABC):
    """A saved model on this machine. Using it needs no broker."""

    folder: Path

    @property
    @abstractmethod
    def run_dir(self) -> Path:
        """The run folder, if the model is in one. It knows where the base model is."""

    @property
    @abstractmethod
    def file(self) -> Path:
        """The trained tensors. Raises UsageError if they were not kept."""

    @contextmanager
    def open_parameters(self) -> Iterator[tuple[GlobalParameters, Callable[[], Sequence[ReportInfo]]]]:
        """Yield what `export.open_parameters` does for a run. Raises UsageError."""
        read_description(file := self.file)  # fails before the slow import of torch

        try:
            record = self._read_record()
            record = record.model_copy(update={"task_settings": with_secrets(record.task_settings, self.run_dir)})
            opened = safe_open(file, "pt")  # which stays readable if the evaluator replaces the folder
        except (OSError, ValueError, SafetensorError) as error:
            raise UsageError(f"The model in {self.folder} is damaged: {error}") from error
        with opened as tensors:
            saved, manifest = json.loads(tensors.metadata()[METADATA_KEY]), Manifest.from_text(record.manifest)
            if saved["manifest_digest"] != record.manifest_digest:
                raise UsageError(f"{file} is no model of run {record.run}. Move its folder back into its own run.")
            versions = dict(enumerate(saved["versions"]))

            def fetch(fragment: int) -> FragmentValues:
                places = manifest.slices(fragment)
                pieces = [values_of(rows_of(place, tensors.get_tensor(place.tensor_name)), place) for place in places]
                return FragmentValues(versions[fragment], round(saved["tokens"]), torch.cat(pieces))

            yield StreamedParameters(record, fetch), lambda: self._reports(record, versions)

    @abstractmethod
    def _read_record(self) -> RunRecord: ...

    def _reports(self, _record: RunRecord, _versions: dict[int, int], /) -> list[ReportInfo]:
        """Return the validation of these versions for the model card, if it is known."""
        return []


@dataclass(frozen=True)
class KeptBest(KeptModel):
    """A best model of the evaluator."""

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
        return self.folder.resolve().parent.parent

    @property
    def file(self) -> Path:
        if (file := trained_file(self.folder)) is None:
            raise UsageError(
                f"{self.folder} lacks {TRAINED_FOLDER}/, which isles writes since 0.7.0. Load the folder with "
                "transformers, peft or safetensors instead."
            )
        return file

    def _read_record(self) -> RunRecord:
        return parse_stored_record((self.folder / TRAINED_FOLDER / RECORD_FILE).read_bytes())

    def _reports(self, record: RunRecord, versions: dict[int, int], /) -> list[ReportInfo]:
        best, loss = self.description, self.description.validation_loss
        if best.site_losses is not None or best.round != record.round_of(versions):
            return []
        return [ReportInfo(seq=0, name=LOSS_NAME, value=loss, versions=versions, reporter="best", unix=0)]


class KeptResult(KeptModel):
    """A folder `finished-ROUND`, with the result of a run that then trained on."""

    @property
    def run_dir(self) -> Path:
        return self.folder.resolve().parent

    @property
    def file(self) -> Path:
        return self.folder / MODEL_FILE

    def _read_record(self) -> RunRecord:
        record = None
        if (self.folder / RECORD_FILE).exists():
            record = parse_stored_record((self.folder / RECORD_FILE).read_bytes())
        elif (place := RunFolder(self.run_dir).store).is_dir():
            record = query_index(place, run_record)
        if record is None:
            raise UsageError(
                f"{self.folder} lacks {RECORD_FILE}, which isles writes since 0.8.0, and has no store beside it. "
                "Load it with transformers, peft or safetensors instead."
            )
        changes = tuple(one for one in record.rate_changes if one.unix < self.file.stat().st_mtime)
        return record.model_copy(update={"rate_changes": changes})  # the model card must list no later rate


def chosen_model(path: object, *, wants_best: bool) -> KeptModel | None:
    """Return the best model if `--best` asks for it, or the kept model whose folder `path` is. Raises UsageError."""
    if not isinstance(path, Path):
        if wants_best:
            raise UsageError("--best needs the folder that has the evaluator's models/best. Give it as --run-dir.")
        return None
    if not wants_best and trained_file(path) is None:
        is_result = (path / RECORD_FILE).is_file() or path.resolve().name.startswith(FINISHED_PREFIX)
        is_kept = is_result and (path / MODEL_FILE).is_file() and not RunFolder(path).store.exists()
        return KeptResult(path) if is_kept else None
    if (best := KeptBest.find(path)) is not None:
        return best
    raise UsageError(
        f"{path} has no models/best, which a run's evaluator writes. Leave out --best to use the last model."
    )
