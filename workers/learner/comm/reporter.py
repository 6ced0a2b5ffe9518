"""Send a learner's PROGRESS: as heartbeats, which also measure the round trip, and when the broker needs it sooner."""

from collections.abc import Callable
from typing import Final

from isles.proto.client.connection import Connection
from isles.proto.messages import Alive, Draws, Progress
from isles.proto.run.ids import ContributionId
from isles.proto.runtime.clock import Clock
from isles.workers.learner.sync.costs import CostMeter

EAGER_CYCLES: Final = 2
"""For this many contributions per fragment, each follows a report. The first rounds need every new measurement."""


class Reporter:
    """Decides when to report, and what the broker knows already. Use it only on the connection's thread."""

    def __init__(
        self,
        connection: Connection,
        progress: Callable[[], Progress],
        costs: CostMeter,
        clock: Clock,
        num_fragments: int,
    ) -> None:
        self.due_at = clock.now()
        """The time of the next heartbeat."""
        self.unanswered_since: float | None = None
        """When the oldest report since the broker's last answer was sent. Clear it on any answer of the home broker."""
        self._connection = connection
        self._progress = progress
        self._costs = costs
        self._clock = clock
        self._num_eager = EAGER_CYCLES * num_fragments
        self._timed: tuple[Progress, float] | None = None
        """The last heartbeat, and when it was sent."""
        self._known_draws: Draws | None = None
        """As in the session's last answered report that had them."""
        self._offered: set[int] = set()
        """The fragments that were offered since the last report."""
        self._cut_number = self._tokens_before_cut = 0
        """As in PROGRESS."""

    def send(self) -> Progress:
        """Send the newest counters, and return the message."""
        if self.unanswered_since is None:
            self.unanswered_since = self._clock.now()
        report = self._progress()
        report = report.changed(
            costs=self._costs.report(),
            cut_number=self._cut_number,
            tokens_before_cut=self._tokens_before_cut,
            draws=None if report.draws == self._known_draws else report.draws,
        )
        self._offered.clear()
        self._connection.ask(report)
        return report

    def beat(self) -> None:
        """Send a heartbeat if one is due."""
        now = self._clock.now()
        if now >= self.due_at:
            self.due_at = now + self._connection.client.limits.heartbeat_seconds
            self._connection.client.supersede(Progress)  # a round trip may be longer than a heartbeat
            self._timed = self.send(), now

    def prepare_offer(self, named: ContributionId) -> bool:
        """Report if the broker needs that before this offer. Return whether the offer must not overtake the report."""
        progress = self._progress()
        is_private = progress.privacy is not None  # the broker must know of all steps in the work that it stores
        if is_private or progress.is_draining or named.number <= self._num_eager or named.fragment in self._offered:
            self.send()
        self._offered.add(named.fragment)
        return is_private

    def confirm_cut(self, number: int) -> None:
        """Report a new budget cut at once. Until then, the broker takes all work for work at the old rate."""
        if number != self._cut_number:
            self._cut_number, self._tokens_before_cut = number, self._progress().tokens
            self.send()

    def see_answer(self, report: Progress, alive: Alive) -> None:
        if self._timed is not None and self._timed[0] is report:
            self._costs.round_trips.add(self._timed[1], self._clock.now(), alive.sent_at)
        self._known_draws = report.draws or self._known_draws

    def begin_session(self) -> None:
        """Send everything again, since a new session knows nothing."""
        self._known_draws = None
