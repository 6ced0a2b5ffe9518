"""Take whole epochs from the broker's step counter, one at a time. Collective."""

import math

from isles.proto.messages import COUNT_MAX, AskSteps, Lane, StepsGranted, StepsUsed
from isles.workers.learner.data.answers import await_answer
from isles.workers.learner.loop.length import EPOCH_WORK
from isles.workers.learner.loop.step_numbers import CounterClient


class EpochNumbers(CounterClient):
    """Unlike `StepNumbers`, it holds no number in reserve, which an idle worker could train."""

    epoch_steps = 0
    """The optimizer steps of the run's longest epoch so far, or 0."""
    is_exhausted = False
    """Whether the broker's last answer was that all numbers are given out."""

    @property
    def end(self) -> int:
        return math.ceil(self._engine.record.budget.amount / EPOCH_WORK)

    def take(self) -> int | None:
        """Return the next number, or None if none is left. It waits for the broker, but not in an outage."""
        if (num_rollbacks := len(self._engine.record.rollbacks)) != self._used.num_rollbacks:
            self._used = StepsUsed(num_rollbacks=num_rollbacks)
        granted, asked, used = self.look_ahead(), self._asked, self._used
        if granted is None:  # each worker passes over as many epochs as the others would take
            period = 1 + self._engine.view.num_peers
            first = self.end if self.is_exhausted else used.last + period if used.end else self._done
            lane = used.lane or Lane(first=first, end=self.end, width=1, period=period)
            number, used = lane.stripe(used.num_stripes)[0], used.changed(lane=lane, num_stripes=used.num_stripes + 1)
        else:
            number, used = granted.first, StepsUsed(serial=self._serial, num_rollbacks=num_rollbacks)
            self._asked, self.epoch_steps = None, max(self.epoch_steps, granted.epoch_steps)
            if asked is not None and granted.peer_rate_share is not None and not self.is_exhausted:
                self._on_peer_rate(asked.rate_share, granted.peer_rate_share)
        if number >= self.end or self.is_exhausted:
            return None
        self._report_used(used.changed(last=number, first=number, end=number + 1))  # a worker that leaves returns it
        return number

    def ask(self) -> None:
        """Ask for the next number, unless that has been done. The present one counts as trained."""
        if self._asked is not None:
            return
        self._serial += 1
        self._report_used(self._used.changed(first=self._used.end))
        self._asked = AskSteps(
            serial=self._serial,
            count=1,
            done=min(self._done, self.end - 1) if self._goes_back else self._done,
            lead_max=0 if self._goes_back else COUNT_MAX,
            end=self.end,
            rate_share=self._rate_share(),
            epoch_steps=self.epoch_steps,
            used=self._used,
        )
        self._goes_back = False
        self._engine.request_steps(self._asked)

    def look_ahead(self) -> StepsGranted | None:
        """Return the answer that `take` will use. An outage or a request to stop ends the wait."""
        self.ask()
        await_answer(self._engine, lambda: self._answer() is None)
        if (granted := self._answer()) is None:
            return None
        if self._asked is not None and self._asked.used != self._used:  # it is from before an outage or a rollback
            self._asked = None
            return self.look_ahead()
        self.is_exhausted = granted.first >= granted.end
        return granted

    @property
    def _done(self) -> int:
        return int(self._engine.view.work_done // EPOCH_WORK)
