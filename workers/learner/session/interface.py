"""The interface between the engine and its sessions, with what they all share."""

from collections.abc import Callable
from typing import Protocol

from isles.proto.errors import UsageError
from isles.proto.run.record import RunRecord
from isles.workers.learner.comm.queues import RequestShards
from isles.workers.learner.sync.events import Reading, StepReport
from isles.workers.learner.tensors.inspection import ModelTensors
from isles.workers.learner.view import View


class LearnerSession(Protocol):
    """A learner from joining its run to leaving it. `Learner` documents the members that have its names."""

    label: str
    """The learner ID for messages, or a placeholder until it is known."""
    has_left: bool = False
    """Whether the learner has drained or was closed after it started."""
    holds_final: bool | None = None
    """The result of `Learner.load_final_weights`; None before that."""
    _view: View | None = None

    @property
    def is_started(self) -> bool:
        return self._view is not None

    @property
    def view(self) -> View:
        """The learner's properties. Raises UsageError before `start`."""
        if self._view is None:
            raise not_started(self.label)
        return self._view

    def check_active(self) -> None:
        """Raise UsageError unless the learner is in its run."""
        if self.has_left:
            raise UsageError(f"Worker {self.label} has left the run. Create a new Learner to continue training.")
        if self._view is None:
            raise not_started(self.label)

    @property
    def record(self) -> RunRecord: ...

    @property
    def stop_requested(self) -> bool: ...

    @property
    def data_place(self) -> tuple[int, int]:
        """The data rank and the number of data ranks."""

    @property
    def tensors(self) -> ModelTensors:
        """The tensors that this process holds, by their names in the manifest. Needs `start`."""

    def set_tokens(self, tokens: int) -> None: ...

    def start(self) -> None: ...

    def step(self, report: Callable[[], StepReport]) -> None:
        """Record an inner step. If `report` refuses the arguments of one rank, all ranks raise its error."""

    def ends_loop(self) -> bool:
        """Return `Learner.budget_reached`."""
        return self.view.budget_reached

    def await_peers(self) -> None:
        """Keep a loop that is about to end at `budget_reached` until the peers' work is merged or lost."""

    def flush(self, timeout_seconds: float) -> bool: ...

    def poll(self) -> None: ...

    def broadcast(self, pack: Callable[[], bytes]) -> bytes:
        """Call `pack` on the leader, and return its result on all ranks."""

    def shared_signal(self, number: int) -> int:
        """Return the highest of the ranks' signal numbers, or 0 until one has made `should_stop` true."""

    def request_shards(self, request: RequestShards) -> None: ...

    def begin_validation(self) -> None:
        """Make the model compute with the global parameters."""

    def end_validation(self) -> None:
        """Give the model its own parameters back, unless the session was closed meanwhile. Not collective."""

    def report_validation(self, reading: Reading) -> None:
        """Report this rank's metrics of the validation that has ended."""

    def is_best(self, metric: str, score: float, *, greater_is_better: bool) -> bool:
        """See `Learner.is_best`."""

    def finish(self) -> None:
        """See `Learner.finish`."""

    def raise_failure(self) -> None:
        """Raise the error that has ended the connection, unless that would be known to one rank only."""

    def has_lost_broker(self) -> bool:
        """Return whether `broker_timeout_seconds` has expired. It stays true, since it may have cut a wait short."""

    def drain(self, total_seconds: float | None, *, is_final_wanted: bool = False) -> bool:
        """Drain as `Learner.drain` does. With `is_final_wanted`, also load the final weights and set `holds_final`."""

    def close(self) -> None: ...


def not_started(label: str) -> UsageError:
    """Return the error for a call that needs a started learner."""
    return UsageError(f"Worker {label} has not been started. Use it inside a `with learner:` block.")
