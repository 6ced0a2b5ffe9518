"""Decide whether a run needs another step, and leave it. The loops, the callbacks and the trainer all ask here."""

import warnings
from collections.abc import Callable

from isles.proto.runtime.advice import advised
from isles.workers.learner.engine import Engine
from isles.workers.learner.session.last_work import FLUSH_SECONDS, PeerStallWatch, await_last_work


class BudgetDriver:
    """Ends the training of a started engine. All its calls are collective.

    Args:
        engine: The worker.
        on_stall: Called when the other workers hang, and this one takes over their work.
        before_flush: Called before the worker submits its work to wait, after which the model may become final.
    """

    def __init__(
        self,
        engine: Engine,
        on_stall: Callable[[], None] = lambda: None,
        before_flush: Callable[[], None] = lambda: None,
    ) -> None:
        self.has_timed_out = False
        """Whether there is enough work, but the broker or the outer has not merged it in time."""
        self._engine, self._on_stall, self._before_flush = engine, on_stall, before_flush
        self._stall = PeerStallWatch()

    def needs_step(self) -> bool:
        """Wait while unmerged work fills the budget, since some may be lost. Return False if training is over."""
        engine = self._engine
        self.has_timed_out = not await_last_work(
            lambda: engine.view,
            self._flush,
            is_over=self._is_over,
            now=engine.now,
            timeout_seconds=engine.options.drain_timeout_seconds,
            replace_peers=self._replace_peers,
        )
        return not (self.has_timed_out or self._is_over())

    def idle(self, *, is_flushed: bool = True) -> bool:
        """Wait a moment, while the others have all the work that is left. Return whether they hang."""
        engine = self._engine
        if is_flushed:
            self._flush(FLUSH_SECONDS)
        if is_stalled := self._stall.is_stalled(engine.view, engine.now()):
            self._replace_peers()
        return is_stalled

    def drain(self) -> bool:
        """Submit the remaining work and leave, without a second wait for a broker that is gone."""
        is_gone = self.has_timed_out and not self._engine.view.is_connected  # otherwise an upload may be under way
        return self._engine.drain(0.0 if is_gone else None)

    def leave(self, remedy: str) -> bool:
        """Leave the run. Return whether it was ending and its final weights are loaded, or else warn with `remedy`."""
        engine = self._engine
        if engine.view.budget_reached and not (self.has_timed_out or engine.stop_requested):
            return engine.load_final_weights()  # logs a warning if it cannot
        self.drain()
        self.warn_not_final(remedy)
        return False

    def warn_not_final(self, remedy: str) -> None:
        if not self._engine.stop_requested:
            view = self._engine.view
            warnings.warn(
                f"Worker {view.name} left with {view.merged_progress:.1%} of the run merged, so its model is not the "
                f"final one. {f'{advised("export")} writes that one.' if view.is_finished else remedy}",
                stacklevel=3,
            )

    def _flush(self, timeout_seconds: float) -> bool:
        self._before_flush()
        return self._engine.flush(timeout_seconds)

    def _is_over(self) -> bool:
        return self._engine.view.is_finished or self._engine.stop_requested

    def _replace_peers(self) -> None:
        self._engine.ignore_peers()
        self._on_stall()
