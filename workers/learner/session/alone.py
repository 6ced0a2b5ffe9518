"""The session of a script that has no run. It trains as it would without isles, and nothing leaves the process."""

import math
from functools import partial
from statistics import mean

from isles.proto.errors import ScriptError
from isles.proto.messages import LOSS_METRIC
from isles.proto.observability.validation_marks import ValidationSchedule
from isles.workers.learner.privacy.guard import PrivacyGuard
from isles.workers.learner.session.best_scores import BestScores
from isles.workers.learner.session.model_access import ModelAccess
from isles.workers.learner.session.offline import OfflineSession
from isles.workers.learner.session.options import Options
from isles.workers.learner.session.saved_state import SavedState
from isles.workers.learner.session.startup import default_log, lock_identity, open_ledger
from isles.workers.learner.sync.events import Reading


class AloneSession(OfflineSession):
    """Counts towards the budget. `loaded` is the state from `Learner.load_state_dict`, if any."""

    def __init__(self, options: Options, access: ModelAccess, loaded: SavedState | None) -> None:
        super().__init__(options, access)
        self._loaded = loaded
        self._log = options.log or default_log(options.hello.id, "info")
        self._validations, self._validated_at = ValidationSchedule(), 0.0
        self._best = BestScores(None, None, "")

    def start(self) -> None:
        if self._options.new_run is None or not self._options.new_run.budget.tokens:
            raise ScriptError(
                "This script has no run to join and no budget in tokens, so its loop would never end. Pass "
                "budget=Budget(tokens=...) to Learner, or start it with `isles up --tokens N`. To join a broker, set "
                "ISLES_WORKER__BROKER."
            )
        super().start()
        self.view.data_seed = self._options.new_run.seed
        if (loaded := self._loaded) is not None:
            self.view.num_steps, self.view.tokens = loaded.num_steps, loaded.tokens
            self._move_cursors(loaded.cursor)
        self._count()
        text = (
            "No run is configured, so this script trains alone, as it would without isles. To use several workers, "
            "start it with `isles up`, or set ISLES_WORKER__BROKER."
        )
        self.call("log", lambda _: self._log.info("script.alone", text=text))

    def _open_ledger(self, privacy: PrivacyGuard) -> int:
        identity = self._resources.enter_context(lock_identity(self._options, self._options.should_stop))
        open_ledger(self._options, privacy, identity, self._log)
        return 0 if self._loaded is None else self._loaded.num_steps

    def _after_step(self, now: float) -> None:
        self._count()

    def _count(self) -> None:
        view, privacy = self.view, self._options.privacy
        view.state |= {
            "num_steps": view.num_steps,
            "tokens": view.tokens,
            "cursor": {str(one): at for one, at in self._cursors.items()},
        }
        self.advance_to(view.tokens)
        if privacy is not None and privacy.is_spent():
            self.finish()

    def advance_to(self, work: float) -> None:
        """Record all work so far, in the budget's unit."""
        view = self.view
        view.work_done = work
        view.progress = view.merged_progress = min(1.0, work / view.budget["tokens"])
        now = 0.0 if self.access.has_ranks else self._options.clock.now()  # ranks must agree
        self._validations.see(view.progress, now)
        view.is_validation_due = self._validations.is_due
        if view.progress >= 1:
            self.finish()

    def finish(self) -> None:
        self.view.budget_reached = self.view.is_finished = True

    def is_best(self, metric: str, score: float, *, greater_is_better: bool) -> bool:
        judge = partial(self._best.is_best, metric, score, lambda _: None, greater_is_better=greater_is_better)
        return self.access.share_verdict(judge)

    def begin_validation(self) -> None:
        self._validated_at = self._options.clock.now()

    def report_validation(self, reading: Reading) -> None:
        self._validations.note_validated(self._options.clock.now() - self._validated_at)
        loss = self.call("validation report", mean, lambda: reading[0].get(LOSS_METRIC, math.inf))
        self.view.best_loss, self.view.is_validation_due = min(self.view.best_loss, loss), False

    def drain(self, total_seconds: float | None, *, is_final_wanted: bool = False) -> bool:
        if self._options.privacy is not None and not (self.has_left or self.access.stop_requested):
            self._options.privacy.stop()
        view = self.view
        view.has_left, view.holds_final = True, view.is_finished if is_final_wanted else view.holds_final
        return True
