"""Describe a script's data in its run's record, and refuse a learner whose cursors would mean other rows."""

from typing import Any, Final

from torch.utils.data import DataLoader

from isles.proto.errors import UsageError
from isles.proto.run.record import STREAM_SOURCES, RunRecord, Scalar
from isles.workers.learner.data.loaders import dataset_size
from isles.workers.learner.data.script_stream import ScriptStream
from isles.workers.learner.data.stream_files import RULES

# Keys of the run record's task settings.
NUM_EXAMPLES: Final = "script_examples"
STREAM_LAYOUT: Final = "script_stream"


def is_legacy(record: RunRecord) -> bool:
    """Return whether a stream's cursors mean what they did in release 0.5."""
    return RULES not in str(record.task_settings.get(STREAM_LAYOUT))


def check_same_data(data: DataLoader[Any] | ScriptStream, record: RunRecord) -> None:
    """Raise UsageError if the run's cursors count the examples of another data set."""
    settings = record.task_settings
    own = data.divided.layout(is_legacy=is_legacy(record)) if isinstance(data, ScriptStream) else dataset_size(data)
    if (expected := settings.get(STREAM_LAYOUT, settings.get(NUM_EXAMPLES, own))) != own:
        found, seed = (own, " and shuffle seed") if isinstance(own, str) else (f"{own} examples", "")
        raise UsageError(
            f"The training set has {found}, but that of run {record.run} has {expected}. Give all workers the same "
            f"data set{seed}, or pass private_data=True."
        )


def data_settings(data: DataLoader[Any] | ScriptStream) -> dict[str, Scalar]:
    """Return the task settings with which a new run describes its data, for `check_same_data`."""
    if not isinstance(data, ScriptStream):
        return {NUM_EXAMPLES: dataset_size(data)}
    sources = {STREAM_SOURCES: data.divided.num_sources} if data.divided.num_sources > 1 else {}
    return {STREAM_LAYOUT: data.divided.layout(), **sources}
