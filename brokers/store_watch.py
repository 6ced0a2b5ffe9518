"""Turn the condition of the active broker's store into alerts, and step down if a standby may do better."""

import math
from collections.abc import Callable
from typing import Final

from isles.brokers.base.events import Log
from isles.brokers.base.replies import log
from isles.brokers.routing.state import State
from isles.brokers.store.condition import SharedCondition, Standbys, Survey
from isles.brokers.store.errors import StoreUnavailableError
from isles.brokers.store.store import Store

QUERY_SECONDS: Final = 1.0
"""Interval between the checks that query the index."""
HAND_OVER_SECONDS: Final = 60.0
"""Outage of S3 after which a standby gets its turn, since the cause may be this broker's credentials or network."""
RETRY_HAND_OVER_SECONDS: Final = 300.0
"""The same for a broker that has not reached S3 since its takeover. It slows the turns in a long outage."""


class StoreWatch:
    """Runs on the broker's thread, between transactions."""

    def __init__(self, store: Store, state: State, count_standbys: Callable[[], Standbys] | None) -> None:
        self._store = store
        self._state = state
        self._count_standbys = count_standbys or (lambda: Standbys(0, 0))
        self._standbys = Standbys(0, 0)
        self._queried_at = -math.inf
        self._available_at = state.now
        self._num_orphans = 0

    def poll(self, now: float, unix: float) -> list[Log]:
        """Update the alerts and return their log events. Raises StoreUnavailableError to step down."""
        state, remote, logs = self._state, self._store.remote, []
        if remote is not None and (survey := remote.take_survey()) is not None:
            logs += self._record_survey(survey)
        if now - self._queried_at >= QUERY_SECONDS:
            self._queried_at, self._standbys = now, self._count_standbys()
            if state.damaged:
                state.damaged &= self._store.index.digests()  # the others have been pruned
            logs += state.alerts.record_damage(state.damaged, unix)
        if remote is not None:
            bucket = remote.condition
            logs += state.alerts.record_shared(SharedCondition(bucket, self._standbys), unix)
            seconds_max = HAND_OVER_SECONDS if bucket.has_worked else RETRY_HAND_OVER_SECONDS
            if not bucket.outage:
                self._available_at = now
            elif now - self._available_at >= seconds_max and self._standbys.num_live:
                raise StoreUnavailableError(f"{bucket.outage} A standby takes over, in case it can reach S3.")
        state.recorder.observe(logs, unix)
        return logs

    def _record_survey(self, survey: Survey) -> list[Log]:
        self._state.damaged |= survey.missing
        logs = []
        if survey.num_swept:
            logs.append(log("info", "store.swept", num_blobs=survey.num_swept, bytes=survey.swept_bytes))
        if survey.num_kept not in (0, self._num_orphans):
            logs.append(log("info", "store.orphaned", num_blobs=survey.num_kept, bytes=survey.kept_bytes))
        self._num_orphans = survey.num_kept
        return logs
