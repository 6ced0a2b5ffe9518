"""Turn the lines that supervisors and relays forward into events of the broker, at a limited rate. Pure.

A line only ever becomes a value in a `remote.*` event, because the recorder and the tools act on event names.
"""

from dataclasses import dataclass
from typing import Final

from isles.brokers.base.events import Log
from isles.brokers.base.replies import log
from isles.brokers.monitoring.alerts import Alerts
from isles.brokers.monitoring.recorder import Recorder
from isles.brokers.monitoring.refusals import Client, Refusals
from isles.proto.errors import printable
from isles.proto.messages import PROCESSES_MAX, LogBatch
from isles.proto.runtime.advice import filtered

BURST_LINES: Final = 100
LINES_PER_SECOND: Final = 1.0
"""The limits of one key, which are enough for a machine whose workers all crash at once."""
RESERVED_LINES: Final = 40
"""The part of a burst that warnings leave to errors."""
CRASH_LINES: Final = 16
"""The part of that which errors leave to crashes."""
CRASHES_MIN: Final = 3
CRASH_SECONDS: Final = 3600.0
"""CRASHES_MIN crashes of one process within this time raise an alert. A preemption or two do not."""


@dataclass
class _Allowance:
    at: float
    lines: float = BURST_LINES
    num_dropped: int = 0


class RemoteLogs:
    def __init__(self, alerts: Alerts, refusals: Refusals, recorder: Recorder) -> None:
        self._alerts, self._refusals, self._recorder = alerts, refusals, recorder
        self._numbers: dict[str, int] = {}
        """A sender's random ID -> its last batch."""
        self._allowances: dict[str, _Allowance] = {}
        self._crashes: dict[str, list[float]] = {}

    def record(
        self, batch: LogBatch | None, sender: str, *, key: str, child: str, region: str, now: float, unix: float
    ) -> list[Log]:
        """Return the events to log for a batch, unless it is a repeat. Lines from home go only to the timeline."""
        if batch is None or batch.number <= self._numbers.get(sender, 0):
            return []
        _put(self._numbers, sender, batch.number)
        allowance = _put(self._allowances, key, self._allowances.get(key) or _Allowance(now))
        allowance.lines, allowance.at = min(BURST_LINES, allowance.lines + (now - allowance.at) * LINES_PER_SECOND), now
        allowance.num_dropped += batch.num_dropped
        events, alerts = [], []
        for line in batch.lines:
            text = filtered(line.text, printable)
            traceback = "\n".join(map(printable, line.traceback.split("\n")))
            if line.is_crash:
                times = _put(self._crashes, child, [*self._crashes.get(child, ()), now][-CRASHES_MIN:])
                if len(times) == CRASHES_MIN and now - times[0] <= CRASH_SECONDS:
                    alerts += self._alerts.record_crashes(child, region, text, unix)
            if line.event == "client.refused":  # by a relay
                self._refusals.record(Client(region=region), text, unix)
            reserved = CRASH_LINES if line.level == "error" else RESERVED_LINES
            if allowance.lines < 1 + (0 if line.is_crash else reserved):
                allowance.num_dropped += 1
                continue
            allowance.lines -= 1
            fields = {"child": child, "region": region, "key": key, "name": line.event, "text": text}
            fields |= {"traceback": traceback} if traceback else {}
            events.append(Log(line.level, "remote.crashed" if line.is_crash else "remote.logged", fields))
        if batch.is_home:
            self._recorder.observe(events, unix)
        return alerts if batch.is_home else [*events, *alerts]

    def take_drops(self) -> list[Log]:
        """Return one event for each key that has lost lines since the last call. Call periodically."""
        logs, text = [], "Too many warnings or errors to forward. The log on their machine has all of them."
        for key, allowance in self._allowances.items():
            if allowance.num_dropped:
                logs.append(log("warning", "remote.dropped", key=key, num_lines=allowance.num_dropped, text=text))
                allowance.num_dropped = 0
        return logs


def _put[Value](table: dict[str, Value], name: str, value: Value) -> Value:
    """Store a value. Clients choose the names, so a full table forgets the one that was stored longest ago."""
    table.pop(name, None)
    table[name] = value
    if len(table) > PROCESSES_MAX:
        del table[next(iter(table))]
    return value
