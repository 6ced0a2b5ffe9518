"""Copy a run's curves to TensorBoard or Weights & Biases.

A sink first receives the stored history and then each new point. Every sink has its own thread, so a slow or failing
one delays nothing else.
"""

import json
import os
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Any, Final, Protocol

lazy import wandb
lazy from tensorboard.summary import Writer

from isles.ops.monitor.view import History, Point, RunView, Series
from isles.proto.errors import UsageError

WRITE_SECONDS: Final = 2.0
RETRY_SECONDS: Final = 60.0
"""Pause after a failure. The broker keeps the points meanwhile."""
CLOSE_SECONDS: Final = 60.0
"""Longest wait for the last upload at exit."""
CURSOR_FILE: Final = "isles-cursor.json"
CURSOR_KEY: Final = "isles_cursor"

Cursor = dict[str, float]
"""Tag -> time of its last written point. Stored with the points, so that a restart does not repeat them."""


class Sink(Protocol):
    name: str

    def open(self, view: RunView) -> Cursor:
        """Start or resume the run of this view."""

    def describe(self) -> None:
        """Record the present settings of the open run, if this sink keeps any."""

    def write(self, points: Sequence[tuple[Point, str]], cursor: Cursor) -> None:
        """Write tagged points, which are sorted by time, and the cursor after them."""

    def close(self) -> None:
        """Flush and close the open run, if any."""


class TensorBoardSink:
    """Writes event files to one subfolder per run. Raises UsageError if `folder` is not writable."""

    name = "TensorBoard"

    def __init__(self, folder: Path) -> None:
        try:
            folder.mkdir(parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=folder).close()
        except OSError as error:
            raise UsageError(f"Cannot write to {folder}: {error}. Pass a writable folder to --tensorboard.") from error
        self._root = self._folder = folder
        self._writer: Any = None

    def open(self, view: RunView) -> Cursor:
        begun = (path.parent for path in sorted(self._root.glob(f"*-{view.store[:8]}/{CURSOR_FILE}")))  # by any name
        self._folder = next(begun, self._root / _unique(view.name or view.run, view).replace("/", "-"))
        self._writer = Writer(str(self._folder))
        try:
            return dict(json.loads((self._folder / CURSOR_FILE).read_bytes()))
        except FileNotFoundError, ValueError:  # TensorBoard replaces points whose steps are written again
            return {}

    def describe(self) -> None:
        """Keep no settings."""

    def write(self, points: Sequence[tuple[Point, str]], cursor: Cursor) -> None:
        for point, tag in points:
            self._writer.add_scalar(tag, point.value, round(point.tokens), wall_time=point.unix)
        self._writer.flush()
        (self._folder / CURSOR_FILE).write_text(json.dumps(cursor), encoding="utf-8")

    def close(self) -> None:
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.close()


class WandbSink:
    """Logs to `[ENTITY/]PROJECT`, honouring the `WANDB_*` variables. Raises UsageError without a login."""

    name = "Weights & Biases"

    def __init__(self, project: str, read_settings: Callable[[], Mapping[str, object]]) -> None:
        self._read_settings = read_settings
        entity, _, project = project.rpartition("/")
        self._run: Any = None
        try:
            # This host's load, output and Git state say nothing about the learners.
            self._settings = wandb.Settings(
                project=project, console="off", disable_git=True, x_disable_stats=True, x_disable_meta=True
            )
            if entity:
                self._settings.entity = entity
            if wandb.setup().settings.mode == "online":
                wandb.login()
        except (wandb.Error, ValueError) as error:
            raise UsageError(
                f"Cannot log to the W&B project {project!r}: {str(error).rstrip('.')}. Check the name, and set "
                "WANDB_API_KEY or WANDB_MODE=offline."
            ) from error

    def open(self, view: RunView) -> Cursor:
        name = wandb.setup().settings.run_name or view.name
        # The variable is only a prefix, or the next run would continue the curves of this one.
        run_id = "-".join(filter(None, (os.environ.get("WANDB_RUN_ID"), _unique(view.run, view))))
        self._run = wandb.init(id=run_id, name=name, resume="allow", settings=self._settings)
        self._run.define_metric("*", step_metric="tokens")
        return dict(json.loads(self._run.summary.get(CURSOR_KEY, "{}")))

    def describe(self) -> None:
        self._run.config.update(dict(self._read_settings()), allow_val_change=True)

    def write(self, points: Sequence[tuple[Point, str]], cursor: Cursor) -> None:
        for (unix, tokens), group in groupby(points, key=lambda one: (one[0].unix, one[0].tokens)):
            self._run.log({"_timestamp": unix, "tokens": tokens, **{tag: point.value for point, tag in group}})
        self._run.summary[CURSOR_KEY] = json.dumps(cursor)

    def close(self) -> None:
        run, self._run = self._run, None
        if run is not None:
            run.finish()


class SinkWriter:
    """Feeds one sink from construction until `close`, and passes its failures to `warn`."""

    def __init__(self, sink: Sink, latest: Callable[[], RunView], warn: Callable[[str], None]) -> None:
        self._sink = sink
        self._latest = latest
        self._warn = warn
        self._run = ""
        self._described: object = None
        self._cursor: Cursor = {}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="isles-sink", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Write the remaining points and close the sink."""
        self._stop.set()
        self._thread.join(CLOSE_SECONDS)
        if self._thread.is_alive():
            self._warn(f"{self._sink.name} did not finish within {CLOSE_SECONDS:g} s and may lack the last points.")

    def _follow(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._stop.is_set()
            try:
                self._write(self._latest())
                if is_last:
                    self._sink.close()
                self._stop.wait(WRITE_SECONDS)
            except Exception as error:  # noqa: BLE001 - no failure of these libraries may end the monitoring
                retry = "" if is_last else f" Retrying in {RETRY_SECONDS:g} s."
                self._warn(f"Writing to {self._sink.name} failed: {error}.{retry}")
                self._run = ""
                with suppress(Exception):
                    self._sink.close()
                self._stop.wait(RETRY_SECONDS)

    def _write(self, view: RunView) -> None:
        if not view.run:
            return
        run = _unique(view.run, view)
        if run != self._run:
            self._sink.close()
            self._cursor = self._sink.open(view)
            self._run, self._described = run, None
        curves = _tagged_curves(view.history)
        points = sorted((one, tag) for tag in curves for one in curves[tag] if one.unix > self._cursor.get(tag, 0.0))
        if points:
            self._cursor |= {tag: point.unix for point, tag in points}
            self._sink.write(points, self._cursor)
        state = view.status.run_state if view.status else None
        changeable = (view.status and view.status.settings_epoch, state and (state.budget, state.rate_change))
        if changeable != self._described and view.health.verdict != "unreachable":
            self._sink.describe()
            self._described = changeable


def _unique(name: str, view: RunView) -> str:
    return f"{name}-{view.store[:8]}".rstrip("-")


def _tagged_curves(history: History) -> Mapping[str, Series]:
    return {
        **{f"metrics/{name}": series for name, series in history.metrics.items()},
        **{f"eval/{name}": series for name, series in history.evaluations.items()},
        **{f"sites/{name}": series for name, series in history.sites.items()},
        **{f"sites_mean/{name}": series for name, series in history.site_means.items()},
        "sites_worst/loss": history.worst_site_loss,
        "eval/validation_loss": history.validation_loss,
        "train/loss": history.train_loss,
        "train/learning_rate": history.learning_rate,
        "train/tokens_per_second": history.tokens_per_second,
        "sync/learners": history.learners,
        "sync/participation": history.participation,
        "sync/goodput": history.goodput,
        "sync/blocked_fraction": history.blocked_fraction,
        "sync/bytes_up_per_second": history.bytes_up_per_second,
        "sync/bytes_down_per_second": history.bytes_down_per_second,
    }
