"""The base class of sessions. The one in `run` connects to a broker; those in `alone` and `trial` work offline."""

from abc import abstractmethod
from collections.abc import Callable
from typing import Any

from isles.proto.errors import UsageError
from isles.proto.run.record import RunRecord
from isles.workers.learner.comm.queues import RequestShards
from isles.workers.learner.distributed.topology import Topology, find_topology
from isles.workers.learner.session.model_access import Lead, ModelAccess
from isles.workers.learner.session.options import Options
from isles.workers.learner.sync.events import Reading, StepReport
from isles.workers.learner.view import View


class Session:
    """One rank of a learner, from joining its run to leaving it. `Learner` documents the members that have its names.

    The defaults are those of a session without a broker: it has nobody to wait for or to tell, and one set of weights.
    """

    def __init__(self, options: Options, access: ModelAccess) -> None:
        self.label = options.hello.id or "(unnamed)"
        """The learner ID for messages, or a placeholder until it is known."""
        self.access = access
        self._options = options
        self._view: View | None = None
        self._is_closed = False

    @property
    def is_started(self) -> bool:
        return self._view is not None

    @property
    def view(self) -> View:
        """The learner's properties. Raises UsageError before `start`."""
        if self._view is None:
            raise self._not_started()
        return self._view

    @property
    def has_left(self) -> bool:
        """Whether the learner has drained or was closed after it started."""
        return self._is_closed or (self._view is not None and self._view.has_left)

    @property
    def holds_final(self) -> bool | None:
        return None if self._view is None else self._view.holds_final

    @property
    def data_place(self) -> tuple[int, int]:
        """The data rank and the number of data ranks."""
        if (place := self.access.data_place) is not None:
            return place
        if self.is_started or (topology := self._find_topology()) is None:
            return 0, 1
        if len(topology.linked) < len(topology.ranks):
            raise UsageError("The data ranks of this process_group are not known yet. Start the Learner first.")
        return topology.data_index, len(topology.data_ranks)

    @property
    @abstractmethod
    def record(self) -> RunRecord: ...

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def step(self, report: Callable[[], StepReport]) -> None:
        """Record an inner step. If `report` refuses the arguments of one rank, all ranks raise its error."""

    @abstractmethod
    def request_shards(self, request: RequestShards) -> None: ...

    @abstractmethod
    def is_best(self, metric: str, score: float, *, greater_is_better: bool) -> bool: ...

    @abstractmethod
    def finish(self) -> None: ...

    @abstractmethod
    def drain(self, total_seconds: float | None, *, is_final_wanted: bool = False) -> bool:
        """Drain as `Learner.drain` does. With `is_final_wanted`, also load the final weights and set `holds_final`."""

    def call(self, name: str, lead: Lead, prepare: Callable[[], Any] = tuple) -> Any:
        """See `ModelAccess.call`."""
        return self.access.call(name, lead, prepare)

    def shared_signal(self, number: int) -> int:
        """Return the highest of the ranks' signal numbers, or 0 until one has made `should_stop` true."""
        is_due = (number or self.access.has_ranks) and self.access.stop_requested
        return int(self.call("signal", max, lambda: int(number))) if is_due else 0

    def set_tokens(self, tokens: int) -> None:
        if self._view is not None:
            self._view.tokens = tokens

    def ends_loop(self) -> bool:
        """Return `Learner.budget_reached`."""
        return self.view.budget_reached

    def flush(self, timeout_seconds: float) -> bool:
        return True

    def poll(self) -> None:
        self.call("poll", len)  # which tells all ranks of a request to stop

    def await_peers(self) -> None:
        """Keep a loop that is about to end at `budget_reached` until the peers' work is merged or lost."""

    def expect_peers(self, work_max: float) -> None:
        """Have `drain` wait for the others to leave their loops too, unless the run's work passes `work_max`."""

    def report_constraints(self) -> None:
        """Tell the other workers that the script has constraints."""

    def share_constraints(self, *, is_sure: bool, may_offer: bool) -> None:
        """Give the run and all workers one final model that obeys them. See `ConstrainedModel.agree`."""

    def begin_validation(self) -> None:
        """Make the model compute with the global parameters."""

    def end_validation(self) -> None:
        """Give the model its own parameters back, unless the session was closed meanwhile. Not collective."""

    def report_validation(self, reading: Reading) -> None:
        """Report this rank's metrics of the validation that has ended."""

    def close(self) -> None:
        self._is_closed = self.is_started
        self.access.close()

    def _check_active(self) -> None:
        """Raise UsageError unless the learner is in its run."""
        if self.has_left:
            raise UsageError(f"Worker {self.label} has left the run. Create a new Learner to continue training.")
        if self._view is None:
            raise self._not_started()

    def _not_started(self) -> UsageError:
        return UsageError(f"Worker {self.label} has not been started. Use it inside a `with learner:` block.")

    def _find_topology(self) -> Topology | None:
        """Return the ranks that train the model at present, or None if this process does so alone."""
        return find_topology(self._options.model, self._options.process_group)
