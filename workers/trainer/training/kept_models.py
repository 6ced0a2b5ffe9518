"""The models that the evaluator keeps during a run: one every so many tokens, and the best validated one."""

import itertools
import math
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import torch
from torch import nn

from isles.proto.errors import UsageError
from isles.proto.messages import SavedModel
from isles.proto.observability.logs import Logger
from isles.proto.observability.site_mean import is_better, mean_loss
from isles.proto.observability.validation import DIGEST_DIGITS, EVALUATOR
from isles.proto.run.record import RunRecord
from isles.workers.learner.comm.global_parameters import GlobalParameters
from isles.workers.learner.settings import EvaluatorSettings
from isles.workers.trainer.tasks.base import BaseTask
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.training.best_at_sites import Verdict
from isles.workers.trainer.training.saved_models import (
    BEST_FOLDER,
    EARLIER_BEST_PREFIX,
    SAVE_PREFIX,
    BestModel,
    read_best,
    sort_folder,
)
from isles.workers.trainer.training.saving import check_space, save_folder

FOLDER_BYTES_MAX: Final = 1 << 30
"""Unless the best model is asked for, only the trained tensors of a larger one are kept. That halves the writing, and
avoids a second copy of the base in memory."""
SPARE_COPIES: Final = 3
"""Nor may it take the room for this many copies of those tensors, which the run's result needs."""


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
        self.is_best_wanted = False
        """Whether the user has asked for the best model, whatever it costs."""
        self.tokens_saved = 0
        """The merged tokens of the last intermediate model."""
        self.unannounced: list[SavedModel] = []
        """Saved models of which the broker has not been told."""
        self._best_losses: dict[str, float] = {}
        """Site or `EVALUATOR` -> its loss for the best model."""
        self._last_loss = math.inf
        """The evaluator's newest loss."""

    @property
    def validation_digest(self) -> str | None:
        """Identifies the validation examples. None if they are private, or a custom task defines the loss."""
        is_known = kind_of(self._record.task).is_built_in and not self._record.has_private_data
        built_in = self._task.micro_batching if is_known else None
        return built_in.validation_digest[:DIGEST_DIGITS] if built_in and built_in.validation_digest else None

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
        best.validation_digest = self.validation_digest
        if is_written := self._write(parameters, self._settings.save_dir / BEST_FOLDER, best):
            self._adopt(best)
        return is_written

    def _adopt(self, best: BestModel) -> None:
        self._best_losses = best.site_losses or {EVALUATOR: best.validation_loss}

    def sort(self, record: RunRecord) -> None:
        """Set aside the models that a rollback has undone, and bring back those that it has restored."""
        for text in sort_folder(self._settings.save_dir, record):
            self._logger.info("model.renamed", text=text)

    def recall_best(self, *, has_validated: bool) -> None:
        """Adopt the best model that was kept of this run. Set aside that of another run, or of other examples."""
        self._best_losses = {}
        if (best := read_best(folder := self._settings.save_dir / BEST_FOLDER)) is None:
            return
        if has_validated and best.run == self._record.run and best.validation_digest in (None, self.validation_digest):
            self._adopt(best)
        elif best.round and self._settings.save_best:
            names = (folder.with_name(f"earlier-best-{number}") for number in itertools.count(1))
            with suppress(OSError):  # saving will fail too, and report the cause
                aside = folder.rename(next(path for path in names if not path.exists()))
                text = f"Renamed {folder} to {aside.name}, because it is of another run or other validation examples."
                self._logger.warning("model.renamed", text=text)

    def _has_cheap_folder(self, parameters: GlobalParameters) -> bool:
        """Whether the task's own folder is small, and needs none of the user's code, which may change the model."""
        if not kind_of(self._record.task).is_built_in or (task := self._task.pretrained) is None:
            return False
        num_bytes = sum(spec.num_values for spec in parameters.manifest.tensors) * torch.float32.itemsize
        return num_bytes <= FOLDER_BYTES_MAX or task.exports_adapter(self._model)

    def _write(self, parameters: GlobalParameters, folder: Path, best: BestModel | None = None) -> bool:
        is_unasked = best is not None and not self.is_best_wanted
        try:
            if is_unasked:
                check_space(parameters, folder, num_copies=1 + SPARE_COPIES)
            is_bare = is_unasked and not self._has_cheap_folder(parameters)
            save_folder(self._task, self._model, parameters, folder, best, is_bare=is_bare)
        except UsageError as error:
            self._logger.warning("model.unsaved", text=str(error))
            return False
        self._logger.info("model.saved", path=str(folder), tokens=int(parameters.tokens))
        if not is_unasked:  # an event command may upload every model that is announced
            number = self._record.round_of(parameters.versions)
            self.unannounced.append(
                SavedModel(path=str(folder.absolute()), tokens=int(parameters.tokens), round=number)
            )
        return True
