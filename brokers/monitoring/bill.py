"""Count what a run costs: its time of training, and each region's worker time and traffic. Pure.

Times come from the broker's clock. A worker's next heartbeat adds the whole time since its last, so a worker that
trains through an outage is counted for it, and a run that was stopped is not. A crash loses the counts since the
last flush.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from isles.brokers.base.events import Event, Instruction, Log, MessageArrived, Send
from isles.brokers.base.sessions import Session, Sessions
from isles.brokers.core.membership import Membership
from isles.proto.messages import BILLED_REGIONS_MAX, COUNT_MAX, Bill, Channel, Progress, RegionBill
from isles.proto.run.sites import NO_REGION

OTHER_REGIONS: Final = "others"
"""Sums the regions beyond the limit."""


@dataclass
class _Stay:
    """One incarnation of a worker."""

    incarnation: str
    region: str
    joined_unix: float
    counted_unix: float
    has_stepped: bool = False


class BillMeter:
    """The bill of a run, continued from the one that earlier brokers have stored."""

    def __init__(self, stored: Bill, membership: Membership) -> None:
        self.training_seconds = stored.training_seconds
        self._trained_unix = stored.trained_unix
        self._is_partial = stored.is_partial
        self._regions = {one.region: one for one in stored.regions}
        training = membership.training
        self._stays = {
            one.learner: _Stay(
                one.incarnation, one.region, one.last_seen_unix, one.last_seen_unix, one.learner in training
            )
            for one in membership.infos()
        }
        self._receivers: dict[tuple[Channel, bytes], Session] = {}

    @property
    def bill(self) -> Bill:
        return Bill(
            training_seconds=self.training_seconds,
            trained_unix=self._trained_unix,
            regions=tuple(one for _, one in sorted(self._regions.items())),
            is_partial=self._is_partial,
        )

    def observe(self, learner: str, event: Log, unix: float) -> None:
        """Follow a log event about a worker."""
        if event.event == "client.left":
            self._stays.pop(learner, None)
        elif event.event == "client.joined":
            known, incarnation = self._stays.get(learner), event.fields["incarnation"]
            if known is None or known.incarnation != incarnation:
                self._stays[learner] = _Stay(incarnation, event.fields["region"], unix, unix)

    def beat(self, learner: str, message: Progress, unix: float, final_unix: float | None) -> None:
        """Count the time since a worker's last heartbeat, but none after the last round of a final model."""
        if (stay := self._stays.get(learner)) is None:
            return
        since, stay.counted_unix = stay.counted_unix, unix
        until = unix if final_unix is None else final_unix
        self._add(stay.region, worker_seconds=max(0.0, until - since))
        if not message.steps:
            return
        if not stay.has_stepped and (timing := message.timing) is not None:
            since = max(stay.joined_unix, unix - timing.trained_seconds - timing.waited_seconds)
        stay.has_stepped = True
        if (gained := until - max(since, self._trained_unix)) > 0:  # another worker may have covered this time
            self.training_seconds += gained
        self._trained_unix = max(0.0, until)  # which follows a clock that was set back

    def count_traffic(self, event: Event, instructions: Iterable[Instruction], sessions: Sessions) -> None:
        """Count the payloads that arrive with an event or leave with its instructions, whatever their messages."""
        if type(event) is MessageArrived and event.payload is not None:
            sender = sessions.get(event.message.session)
            if sender is not None and _is_billed(sender):
                self._add(sender.region, bytes_up=len(event.payload))
        for one in instructions:
            if type(one) is Send and one.payload is not None:
                receiver = self._receiver(one, sessions)
                if receiver is not None and _is_billed(receiver):
                    self._add(receiver.region, bytes_down=len(one.payload))

    def retain(self, is_active: Callable[[str], bool]) -> None:
        """Forget the archived workers. Their time stays in the sums."""
        self._stays = {name: stay for name, stay in self._stays.items() if is_active(name)}

    def _receiver(self, send: Send, sessions: Sessions) -> Session | None:
        """Return the client at the other end of a connection: the relay, if workers share it with one."""
        if (send.channel, send.connection) not in self._receivers:
            self._receivers = {end: one for one in sessions if not one.via for end in one.connections.items()}
        return self._receivers.get((send.channel, send.connection))

    def _add(self, region: str, *, worker_seconds: float = 0.0, bytes_up: int = 0, bytes_down: int = 0) -> None:
        if region not in self._regions and len(self._regions) >= BILLED_REGIONS_MAX - 1:
            region = OTHER_REGIONS
        known = self._regions.get(region) or RegionBill(region=region)
        self._regions[region] = known.changed(
            worker_seconds=known.worker_seconds + worker_seconds,
            bytes_up=min(COUNT_MAX, known.bytes_up + bytes_up),
            bytes_down=min(COUNT_MAX, known.bytes_down + bytes_down),
        )


def _is_billed(session: Session) -> bool:
    """Whether a client is away from home. Outers, evaluators and operators are at home unless they name a region."""
    return session.role in ("worker", "relay") or session.region != NO_REGION
