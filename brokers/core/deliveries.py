"""Notice the learners whose heartbeats arrive while their payloads do not move. Pure.

Only chunks and their acknowledgements count, so neither a slow transfer nor an outer's outage looks like a blocked
connection. A learner behind a relay is judged by the transfers of all relays with that key.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Final, Literal

from isles.brokers.base.sessions import Session, Sessions
from isles.brokers.transfer.uploads import Upload
from isles.proto.run.ids import ContributionId

Direction = Literal["uploads", "downloads"]

MISSED_VERSIONS: Final = 3
QUIET_SECONDS: Final = 3.0
"""A transfer is blocked once it has stood still for this many versions of each fragment, and for this time beyond twice
the learner's usual transfers.
"""
BLOCKED_SECONDS: Final = 30.0
"""It is also blocked after this time, in which a client retries once and a link of 0.02 Mbit/s carries a chunk."""


class Deliveries:
    """Follows the bulk connections of workers and relays."""

    def __init__(self, sessions: Sessions) -> None:
        self._sessions = sessions
        self._num_commits = 0
        self._committed_at = -math.inf
        self._moved_at: dict[tuple[str, Direction], float] = {}
        """By `_process`."""
        self._accepted_at: dict[str, dict[int, float]] = {}
        """Learner -> fragment -> when its last contribution was accepted."""
        self._longest_gap: dict[str, float] = {}
        """Learner -> the longest time after which a transfer has moved again. A slow link takes long for one chunk."""
        self._still_since: dict[tuple[str, Direction], tuple[float, int]] = {}
        """For a learner with a transfer due: the time and the number of commits since which nothing has moved."""

    def move(self, session: Session, direction: Direction, now: float) -> None:
        """Record a chunk from a client, or its acknowledgement of one."""
        self._moved_at[_process(session), direction] = now

    def accept(self, name: ContributionId, now: float) -> None:
        self._accepted_at.setdefault(name.learner, {})[name.fragment] = now

    def commit(self, now: float) -> None:
        self._num_commits, self._committed_at = self._num_commits + 1, now

    def under_way(self, uploads: Iterable[Upload]) -> list[Upload]:
        """Return the uploads of contributions, except those that were abandoned for another route."""
        return [
            one
            for one in uploads
            if one.contribution is not None
            and one.opened_at >= self._accepted_at.get(one.learner, {}).get(one.contribution.id.fragment, -math.inf)
        ]

    def find_blocked(
        self,
        link_seconds: Mapping[str, float],
        uploads: Collection[Upload],
        behind: Collection[str],
        num_fragments: int,
        now: float,
    ) -> dict[str, Direction]:
        """Return the learners whose work cannot arrive, and what is blocked. Call periodically.

        Args:
            link_seconds: The usual time of each live learner's upload and download.
            uploads: The result of `under_way`.
            behind: The learners that lack the version with their last contribution, and so cannot send the next.
            num_fragments: The run's trained fragments.
            now: The broker's time.
        """
        present = (one for one in self._sessions if one.role == "relay" or one.id in link_seconds)
        sessions = sorted(present, key=lambda one: one.heard_at)  # so that the newest incarnation counts
        relays = {one.key_name or one.id: one for one in sessions if one.role == "relay"}  # as in `Session.via`
        workers = {one.id: one for one in sessions if one.role == "worker"}
        carriers = {name: _process(relays.get(one.via, one)) for name, one in workers.items()}
        senders = [(_process(session), one) for one in uploads if (session := self._sessions.get(one.session))]
        held_by_disk = {process for process, one in senders if one.is_complete or one.written < one.received}
        sending = {process for process, _ in senders} - held_by_disk
        due: list[tuple[str, Direction]] = [
            (name, "downloads")
            for name, process in carriers.items()
            if name in behind and self._moved_at.get((process, "downloads"), -math.inf) < self._committed_at
        ]
        due += [(name, "uploads") for name, process in carriers.items() if process in sending]
        earlier, self._still_since = self._still_since, {}
        blocked: dict[str, Direction] = {}
        for name, direction in due:
            since, num_commits = earlier.get((name, direction), (now, self._num_commits))
            if self._moved_at.get((carriers[name], direction), -math.inf) >= since:
                self._longest_gap[name] = max(self._longest_gap.get(name, 0.0), now - since)
                since, num_commits = now, self._num_commits
            self._still_since[name, direction] = since, num_commits
            has_missed = self._num_commits - num_commits >= MISSED_VERSIONS * num_fragments
            usual_seconds = max(link_seconds[name], self._longest_gap.get(name, 0.0))
            seconds = workers[name].heard_at - since  # after its last heartbeat, the learner may just be dead
            if seconds >= BLOCKED_SECONDS or (has_missed and seconds >= QUIET_SECONDS + 2 * usual_seconds):
                blocked[name] = direction
        self._forget_others(carriers)
        return blocked

    def _forget_others(self, carriers: Mapping[str, str]) -> None:
        processes = set(carriers.values())
        self._moved_at = {key: at for key, at in self._moved_at.items() if key[0] in processes}
        self._longest_gap = {name: gap for name, gap in self._longest_gap.items() if name in carriers}
        self._accepted_at = {name: times for name, times in self._accepted_at.items() if name in carriers}


def _process(session: Session) -> str:
    """Identify a client's process. A relay has several sessions, and a worker's names only its relay's key."""
    return (session.key_name or session.incarnation) if session.role == "relay" else session.token
