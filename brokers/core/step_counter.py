"""Give out the run's step numbers to the workers' loops, in consecutive blocks and the lowest first. Pure.

Each number goes to one worker. Heartbeats say how far a worker is in its block, so the rest is given out again when
it has left or died. In an outage, each worker counts on in a `Lane` of its own, and the numbers that it has passed
over come next.

The budget allows one pass for each number. Where numbers were repeated nevertheless, as many are skipped, so that the
counter keeps up with the run. Lost work leaves passes to spare, which repeat the highest numbers.

The counter also keeps how many epochs the workers have run to their end, since a worker may skip only those.
"""

from typing import Final

from pydantic import BaseModel, Field

from isles.brokers.base.sessions import Session, Sessions
from isles.brokers.core.free_numbers import Block, FreeNumbers
from isles.brokers.core.membership import Membership
from isles.brokers.store.index import Index
from isles.proto.messages import COUNT_MAX, AskSteps, Lane, StepsGranted, StepsUsed

STEP_COUNTER: Final = "step_counter"
"""Key of the index value that holds a `_Counter`."""
RETURNED_MAX: Final = 1024
"""Free blocks below the counter. Older ones are skipped."""
STRIPE_STEPS: Final = 16
"""Optimizer steps in a stripe of a lane: enough to hide a round trip, and few enough for a warm-up."""
SILENT_HEARTBEATS: Final = 3
"""A worker that has missed this many may be counting in its lane. It is also the time to return after an outage."""


class _Holder(BaseModel):
    """A worker's last request, and the answer."""

    incarnation: str
    used: StepsUsed
    serial: int
    block: Block
    lane: Lane


class _Counter(BaseModel):
    next: int = 0
    returned: list[Block] = Field(default_factory=list)
    holders: dict[str, _Holder] = Field(default_factory=dict)
    num_rollbacks: int = 0
    origin: int | None = None
    """See `StepsGranted`. None before the first request, and in a counter of release 0.14."""
    rate_share: float | None = None
    rate_source: str = ""
    """The newest `rate_share` of a request, and the incarnation that sent it."""
    epochs_ended: int | None = None
    """See `StepsGranted`. None before the first request, and in a counter of release 0.15 or before."""


class StepCounter:
    """The counter of a run. It is stored with each change."""

    def __init__(self, index: Index, membership: Membership, sessions: Sessions, heartbeat_seconds: float) -> None:
        self._index, self._membership, self._sessions = index, membership, sessions
        self._silent_seconds = SILENT_HEARTBEATS * heartbeat_seconds
        self._missed_at: dict[str, float] = {}
        """Holder -> when a request first found its lease expired."""

    def take(self, ask: AskSteps, session: Session, num_rollbacks: int, now: float) -> StepsGranted:
        """Return the lowest numbers that no worker has had. The block is empty if all are given out."""
        counter = self._read()
        if num_rollbacks != counter.num_rollbacks:
            counter.next, counter.returned, counter.holders, counter.num_rollbacks = ask.done, [], {}, num_rollbacks
            counter.epochs_ended = ask.epoch
        if counter.origin is None:
            counter.origin = FreeNumbers(counter.returned, counter.next).num_given
            if ask.period:  # what is left of the unfinished epoch's numbers must cover all of its batches
                start = ask.done - ask.done % ask.period
                given = min(max(0, counter.origin - start), ask.period - 1)
                counter.next = counter.origin = start + given - given % ask.multiple
                counter.returned, counter.holders = [], {}
        free, is_exact = FreeNumbers(counter.returned, counter.next), not ask.lead_max
        used = ask.used if ask.used.num_rollbacks == num_rollbacks else StepsUsed(num_rollbacks=num_rollbacks)
        if counter.epochs_ended is None:
            for holder in counter.holders.values():  # of an earlier release, so they have all stopped
                _release(free, holder, holder.used, has_left=False)
            # Without `share`, release 0.15 gave out the epochs themselves. Any other counter has higher numbers.
            counter.epochs_ended, counter.holders = min(ask.epoch, free.lowest(COUNT_MAX, [])[0]), {}
        counter.epochs_ended = max(counter.epochs_ended, used.epochs_ended)
        if session.id in counter.holders and counter.holders[session.id].incarnation == session.incarnation:
            self._missed_at.pop(session.id, None)
            _take_back(free, counter.holders.pop(session.id), used)
        avoided = self._review(counter, free, now, is_exact=is_exact)
        _remove_stripes(free, used)
        if free.num_given > ask.done + ask.lead_max:
            free.go_back_to(ask.done)
        elif free.top < ask.end:  # otherwise only gaps are left, and the counter has kept up
            free.skip_to(ask.done)
        first, limit = free.lowest(ask.end, [] if is_exact else avoided)
        end = min(_aligned(first + ask.count, ask), limit)
        free.remove(first, end)
        lane = _lane(counter, session.id, free.top, ask)
        if first < end or used.first < used.end or used.ahead:
            counter.holders[session.id] = _Holder(
                incarnation=session.incarnation, used=used, serial=ask.serial, block=(first, end), lane=lane
            )
        peer_rate_share = None if counter.rate_source == session.incarnation else counter.rate_share
        if ask.rate_share is not None:
            counter.rate_share, counter.rate_source = ask.rate_share, session.incarnation
        self._write(counter, free)
        return StepsGranted(
            first=first,
            end=end,
            lane=lane,
            peer_rate_share=peer_rate_share,
            origin=counter.origin,
            epochs_ended=counter.epochs_ended,
        )

    def leave(self, now: float) -> None:
        """Take back the numbers of a worker that has just left, since only its session says how far it came."""
        counter = self._read()
        free = FreeNumbers(counter.returned, counter.next)
        self._review(counter, free, now, is_exact=False)
        self._write(counter, free)

    def _review(self, counter: _Counter, free: FreeNumbers, now: float, *, is_exact: bool) -> list[Lane]:
        """Follow the holders' reports, and drop those that are gone. Return the lanes in which some may be counting."""
        lanes, live = [], self._membership.live
        for name, holder in list(counter.holders.items()):
            session = self._sessions.find("worker", name, holder.incarnation)
            used = holder.used
            if session and session.steps_used and session.steps_used.num_rollbacks == counter.num_rollbacks:
                used = max(used, session.steps_used, key=lambda one: (one.serial, one.num_stripes, one.last))
                counter.epochs_ended = max(counter.epochs_ended or 0, session.steps_used.epochs_ended)
            missed_at = self._missed_at.pop(name, now)
            has_left = session is not None and session.has_left
            has_expired = name not in live and (is_exact or now - missed_at > self._silent_seconds)
            if has_left or has_expired or not self._membership.is_current(name, holder.incarnation):
                _release(free, counter.holders.pop(name), used, has_left=has_left)
                continue
            if name not in live:
                self._missed_at[name] = missed_at
            _remove_stripes(free, used)
            if used.lane is not None and used.num_stripes:
                lanes.append(used.lane)
            elif session is None or now - session.heard_at > self._silent_seconds:
                lanes.append(holder.lane)
        return [lane for lane in lanes if lane.width < lane.period]

    def _read(self) -> _Counter:
        return _Counter.model_validate_json(self._index.value(STEP_COUNTER) or b"{}")

    def _write(self, counter: _Counter, free: FreeNumbers) -> None:
        counter.next, counter.returned = free.top, free.gaps[-RETURNED_MAX:]
        value = counter.model_dump_json(exclude_defaults=True).encode()
        if value != self._index.value(STEP_COUNTER):  # an idle worker keeps asking
            self._index.put_value(STEP_COUNTER, value)


def _aligned(number: int, ask: AskSteps) -> int:
    """Round the end of a block up to a whole accumulation, or to the end of its epoch."""
    offset = number % ask.period if ask.period else number
    return number + min(-offset % ask.multiple, ask.period - offset if ask.period else ask.multiple)


def _take_back(free: FreeNumbers, holder: _Holder, used: StepsUsed) -> None:
    """Free a holder's last block, unless it has begun that."""
    if used.serial < holder.serial:
        free.add(*holder.block)


def _release(free: FreeNumbers, holder: _Holder, used: StepsUsed, *, has_left: bool) -> None:
    """Free all numbers that a worker which is gone has not used."""
    _take_back(free, holder, used)
    _remove_stripes(free, used)
    for block in (*used.ahead, (used.first, used.end)):
        free.add(*block)
    if not has_left:  # a worker may die before it has saved
        after = used.last + used.ahead[0][1] - used.ahead[0][0] if used.ahead else used.end
        free.add(used.last, after)


def _remove_stripes(free: FreeNumbers, used: StepsUsed) -> None:
    if used.lane is not None:
        for number in range(used.num_stripes)[-RETURNED_MAX:]:
            free.remove(*used.lane.stripe(number))


def _lane(counter: _Counter, learner: str, top: int, ask: AskSteps) -> Lane:
    """Return a worker's lane. It begins after the blocks that the others may get before this one asks again."""
    names = sorted({learner, *counter.holders})
    width = STRIPE_STEPS * ask.multiple
    period = width * len(names)
    first = top + 2 * sum(end - begin for begin, end in (one.block for one in counter.holders.values()))
    if len(names) > 1:
        first += (names.index(learner) * width - first) % period
    return Lane(first=min(first, ask.end), end=ask.end, width=min(width, COUNT_MAX), period=min(period, COUNT_MAX))
