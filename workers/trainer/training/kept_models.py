"""The models that the evaluator keeps during a run: one every so many tokens, and the best validated one."""

from __future__ import annotations

import math
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import nn

from isles.proto.errors import UsageError
from isles.proto.messages import SavedModel
from isles.proto.observability.logs import Logger
from isles.proto.observability.site_mean import is_better, mean_loss
from isles.proto.observability.validation import EVALUATOR
from isles.proto.run.record import RunRecord
from isles.workers.learner.comm.global_parameters import GlobalParameters
from isles.workers.learner.settings import EvaluatorSettings
from isles.workers.trainer.tasks.base import BaseTask
from isles.workers.trainer.training.best_at_sites import Verdict
from isles.workers.trainer.training.saved_models import (
    BEST_FOLDER,
    EARLIER_BEST_PREFIX,
    SAVE_PREFIX,
    BestModel,
    read_best,
    sort_folder,
)
from isles.workers.trainer.training.saving import save_folder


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
        self._best_losses: dict[str, float] = {}
        """Site or `EVALUATOR` -> its loss for the best model."""
        self._last_loss = math.inf
        """The evaluator's newest loss."""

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
        """Judge the model by the evaluator's loss, unless sites have chosen the best one. It must hold `parameters`."""
        self._last_loss = loss
        is_own = self._best_losses.keys() <= {EVALUATOR}
        if is_own and math.isfinite(loss) and is_better({EVALUATOR: loss}, self._best_losses, {EVALUATOR: 1.0}):
            self._write_best(parameters, loss)

    def keep_if_best_at_sites(self, parameters: GlobalParameters, verdict: Verdict) -> None:
        """Replace the best model if the sites prefer this one. The model must hold `parameters`."""
        if verdict.loss is None or not is_better(verdict.losses, self._best_losses, verdict.weights):
            return
        losses = {site: loss for site, loss in verdict.losses.items() if loss is not None}
        is_exact = all(report.versions == parameters.versions for report in verdict.reports.values())
        folder, aside = self._settings.save_dir / BEST_FOLDER, self._folder_for_displaced(losses, verdict.weights)
        try:
            if aside:
                folder.rename(aside)
            is_written = self._write_best(parameters, verdict.loss, site_losses=losses, is_exact=is_exact)
            if aside and not is_written:
                aside.rename(folder)
            elif aside:
                text = (
                    f"A further site now validates, so {folder} holds a new model, which may be worse for the others. "
                    f"The earlier one is kept in {aside}."
                )
                self._logger.warning("model.renamed", text=text)
        except OSError as error:
            self._logger.warning("model.unsaved", text=f"Cannot rename the earlier best model: {error}")

    def _folder_for_displaced(self, losses: Mapping[str, float], weights: Mapping[str, float]) -> Path | None:
        """Return where to keep the best model if its successor wins only because a further site has validated it."""
        models, before = self._settings.save_dir, self._best_losses
        new_sites = sorted(site for site in losses.keys() - before.keys() if weights.get(site))
        if not (new_sites and before) or (best := read_best(models / BEST_FOLDER)) is None or not best.round:
            return None
        now, weights = {**losses, EVALUATOR: self._last_loss}, {**weights, EVALUATOR: 1.0}
        change = mean_loss({judge: now[judge] - before[judge] for judge in now.keys() & before.keys()}, weights)
        if change is not None and change <= 0:
            return None
        name = f"{EARLIER_BEST_PREFIX}{new_sites[0]}"
        is_taken = any(models.glob(f"*{name}"))  # perhaps by a model that a rollback has set aside
        return models / (f"{name}-{best.round}" if is_taken else name)

    def _write_best(self, parameters: GlobalParameters, loss: float, **sites: Any) -> bool:
        tokens, number = int(parameters.tokens), self._record.round_of(parameters.versions)
        best = BestModel(run=self._record.run, validation_loss=loss, tokens=tokens, round=number, **sites)
        if is_written := self._write(parameters, self._settings.save_dir / BEST_FOLDER, best):
            self._adopt(best)
        return is_written

    def _adopt(self, best: BestModel) -> None:
        self._best_losses = best.site_losses or {EVALUATOR: best.validation_loss}

    def sort(self, record: RunRecord) -> None:
        """Set aside the models that a rollback has undone, and bring back those that it has restored."""
        for text in sort_folder(self._settings.save_dir, record):
            self._logger.info("model.renamed", text=text)

    def recall_best(self) -> None:
        """Adopt the best model that was kept of this run."""
        self._best_losses = {}
        best = read_best(self._settings.save_dir / BEST_FOLDER)
        if best is not None and best.run == self._record.run:
            self._adopt(best)

    def _write(self, parameters: GlobalParameters, folder: Path, best: BestModel | None = None) -> bool:
        try:
            save_folder(self._task, self._model, parameters, folder, best)
        except UsageError as error:
            self._logger.warning("model.unsaved", text=str(error))
            return False
        self._logger.info("model.saved", path=str(folder), tokens=int(parameters.tokens))
        saved_round = self._record.round_of(parameters.versions)
        self.unannounced.append(
            SavedModel(path=str(folder.absolute()), tokens=int(parameters.tokens), round=saved_round)
        )
        return True
