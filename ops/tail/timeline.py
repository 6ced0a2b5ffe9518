"""Read a broker's event timeline as log records."""

import time
from collections.abc import Iterator
from typing import Final

from isles.ops.format import NOT_FINITE, counted, percent
from isles.ops.monitor.source import RunSource
from isles.ops.monitor.view import RunView
from isles.ops.tail.folding import WINDOW_SECONDS
from isles.ops.tail.records import Item, Record
from isles.proto.messages import LOSS_METRIC
from isles.proto.observability.validation import LOSS_NAME

CONNECT_SECONDS: Final = 10.0
LOSSES: Final = {"training": LOSS_METRIC, "validation": LOSS_NAME}
TIMELINE_ONLY: Final = (
    "learner.returned",
    "learner.silent",
    "loss.not_finite",
    "progress",
    "relay.returned",
    "relay.silent",
)
"""Events that no process logs."""


def read_timeline(source: RunSource, *, should_follow: bool) -> Iterator[Item]:
    """Yield the stored events, then new ones. The timeline has no routine events, so progress comes from the totals."""
    with source:
        view = before = source.first(CONNECT_SECONDS)
        seq, num_rounds, summary_at = -1, 0, 0.0
        while True:
            if view.is_live != before.is_live:
                level, name = ("info", "broker.joined") if view.is_live else ("warning", "broker.lost")
                yield Record(time.time(), level, name, "tail", {"address": view.place})
            if view.store != before.store:
                seq = -1
            for event in view.events:
                if event.seq > seq:
                    seq = event.seq
                    yield Record(
                        event.unix, event.level, event.event, "broker", {**event.fields, "region": event.region}
                    ).attributed()
            if view.totals.rounds_committed != num_rounds and time.monotonic() >= summary_at:
                num_rounds, summary_at = view.totals.rounds_committed, time.monotonic() + WINDOW_SECONDS
                yield _progress(view)
            if source.error is not None:
                raise source.error
            if not should_follow:
                return
            yield None
            before, view = view, source.wait(view.revision, WINDOW_SECONDS)


def _progress(view: RunView) -> Record:
    losses = {"training": view.train_loss, "validation": view.validation_loss}
    parts = [
        f"{percent(view.progress)} done",
        *(f"{name} loss {value:.4g}" for name, value in losses.items() if value is not None),
        *(f"{name} loss {NOT_FINITE}" for name, metric in LOSSES.items() if metric in view.not_finite),
        f"{counted(view.totals.rounds_committed, 'round')} so far",
    ]
    return Record(view.unix, "info", "progress", "", {"text": ", ".join(parts)})
