"""Say what a starting process is doing, from the last event in its log. Performs no I/O."""

from collections.abc import Mapping
from typing import Final

FIRST: Final = "process.started"
LOADING: Final = "loading libraries"
SCRIPT: Final = "starting the script"
AWAITING_SITES: Final = "waiting for sites"
NAMES_SHOWN: Final = 4

AFTER_EVENT: Final[Mapping[str, Mapping[str, str]]] = {
    "worker": {
        FIRST: LOADING,
        "process.loaded": "preparing the data",
        "run.awaited": "waiting for the first worker",
        "steps.planned": "loading the model",  # unless the next two follow, as they do with --model
        "data.prepared": "planning memory use",
        "memory.planned": "loading the model",
        "broker.joined": "joining the run",
        "sites.awaited": AWAITING_SITES,
        "learner.joined": "taking a first step",
    },
    "evaluator": {
        FIRST: LOADING,
        "process.loaded": "waiting for a worker",
        "broker.joined": "loading the model",
        "evaluator.ready": "",
    },
    "outer": {FIRST: LOADING, "process.loaded": ""},
}
"""Role -> log event -> what the process does next. An empty text means that it has started."""

START_EVENTS: Final = frozenset(event for activities in AFTER_EVENT.values() for event in activities)


def activity_after(role: str, event: str, before: str) -> str:
    """Return what a process does after `event`. Once it has started, only a restart changes that."""
    return AFTER_EVENT.get(role, {}).get(event, before) if before or event == FIRST else ""


def activities_text(activities: Mapping[str, str]) -> str:
    """Format process -> activity as one line, with the processes that do the same together."""
    groups: dict[str, list[str]] = {}
    for name, activity in activities.items():
        groups.setdefault(activity, []).append(name)
    return "; ".join(f"{_names_text(names)} {activity}" for activity, names in groups.items())


def _names_text(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(names[:NAMES_SHOWN]) + more
