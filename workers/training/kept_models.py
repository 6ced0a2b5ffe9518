"""The models that the evaluator keeps during a run: one every so many tokens, and the best validated one."""

from __future__ import annotations

import json
import math
import shutil
from contextlib import suppress
from pathlib import Path

from torch import nn

from isles.proto.errors import UsageError
from isles.proto.messages import SavedModel
from isles.proto.observability.logs import Logger
from isles.proto.run_record import RunRecord
from isles.workers.comm.global_parameters import GlobalParameters
from isles.workers.settings import EvaluatorSettings
from isles.workers.tasks.base import BaseTask
from isles.workers.training.best_at_sites import Verdict
from isles.workers.training.saved_models import BEST_FILE, BEST_FOLDER, SAVE_PREFIX, sort_folder
from isles.workers.training.saving import save_folder


class KeptModels:
    """Writes into `settings.save_dir`. A failure is logged, because a full disk here is no reason to end the run."""

    def __init__(
        self, record: RunRecord, task: BaseTask, model: nn.Module, settings: EvaluatorSettings, logger: Logger
    ) -> None:
        self._record = record
        self._task = task
        self._model = model
        self._settings = settings
        self._logger = logger
        self.tokens_saved = 0
        """The merged tokens of the last intermediate model."""
        self.unannounced: list[SavedModel] = []
        """Saved models of which the broker has not been told."""
        self._best_loss = math.inf
        self._best_site_losses: dict[str, float] = {}

    def is_due(self, tokens: float) -> bool:
        """Whether an intermediate model is due at this many merged tokens."""
        every = self._settings.save_every
        return every > 0 and tokens // every > self.tokens_saved // every

    def keep_if_due(self, parameters: GlobalParameters) -> None:
        """Write an intermediate model if one is due. The model must hold `parameters`."""
        if self.is_due(parameters.tokens):
            self.tokens_saved = int(parameters.tokens)
            if self._write(parameters, self._settings.save_dir / f"{SAVE_PREFIX}{self.tokens_saved}"):
                self._delete_oldest()

    def _delete_oldest(self) -> None:
        """Apply `save_total_limit`. An empty folder does not count as a model."""
        if not (limit := self._settings.save_total_limit):
            return
        try:
            models = []
            for folder in self._settings.save_dir.glob(f"{SAVE_PREFIX}*/"):
                tokens = folder.name.removeprefix(SAVE_PREFIX)
                if tokens.isdecimal() and int(tokens) <= self.tokens_saved and any(folder.glob("[!.]*")):
                    models.append((int(tokens), folder))
            for _, folder in sorted(models)[:-limit]:
                shutil.rmtree(folder)
        except OSError as error:
            self._logger.warning("model.unsaved", text=f"--save-total-limit cannot delete an older model: {error}")

    def keep_if_best(self, parameters: GlobalParameters, loss: float) -> None:
        """Replace the best model if `loss` is lower than its loss. The model must hold `parameters`."""
        is_best = self._settings.save_best and math.isfinite(loss) and loss < self._best_loss
        if is_best and self._write_best(parameters, {"validation_loss": loss}):
            self._best_loss = loss

    def keep_if_best_at_sites(self, parameters: GlobalParameters, verdict: Verdict) -> None:
        """Replace the best model if the sites prefer this one. The model must hold `parameters`."""
        losses = {site: loss for site, loss in verdict.losses.items() if loss is not None}
        is_exact = all(report.versions == parameters.versions for report in verdict.reports.values())
        fields: dict[str, object] = {"validation_loss": verdict.loss, "site_losses": losses, "is_exact": is_exact}
        if verdict.beats(self._best_site_losses) and self._write_best(parameters, fields):
            self._best_site_losses = losses

    def _write_best(self, parameters: GlobalParameters, fields: dict[str, object]) -> bool:
        values = {"run": self._record.run, **fields, "tokens": int(parameters.tokens)}
        values["round"] = self._record.round_of(parameters.versions)
        texts = {BEST_FILE: json.dumps(values, indent=2) + "\n"}
        return self._write(parameters, self._settings.save_dir / BEST_FOLDER, texts)

    def sort(self, record: RunRecord) -> None:
        """Set aside the models that a rollback has undone, and bring back those that it has restored."""
        for text in sort_folder(self._settings.save_dir, record):
            self._logger.info("model.renamed", text=text)

    def recall_best(self) -> None:
        """Adopt the best model that was kept of this run."""
        self._best_loss, self._best_site_losses = math.inf, {}
        with suppress(OSError, ValueError, KeyError, TypeError):
            values = json.loads((self._settings.save_dir / BEST_FOLDER / BEST_FILE).read_bytes())
            if values["run"] == self._record.run:
                self._best_loss = float(values["validation_loss"])
                self._best_site_losses = {site: float(loss) for site, loss in dict(values["site_losses"]).items()}

    def _write(self, parameters: GlobalParameters, folder: Path, texts: dict[str, str] | None = None) -> bool:
        try:
            save_folder(self._task, self._model, parameters, folder, texts)
        except UsageError as error:
            self._logger.warning("model.unsaved", text=str(error))
            return False
        self._logger.info("model.saved", path=str(folder), tokens=int(parameters.tokens))
        saved_round = self._record.round_of(parameters.versions)
        self.unannounced.append(
            SavedModel(path=str(folder.absolute()), tokens=int(parameters.tokens), round=saved_round)
        )
        return True
