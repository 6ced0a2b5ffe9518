"""Collect the evidence for `isles check` from a run folder, a store or a running broker."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, TypeVar

from isles.brokers.store.errors import StoreUnavailableError
from isles.brokers.store.places import Place, is_leased
from isles.brokers.store.urls import IndexUrl
from isles.ops.audit.invariants import Evidence, HeldVersion, RelayEntry, ReplayOutcome, StatusEntry, VersionEntry
from isles.ops.audit.replay import replay_run
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.monitor.history import pages
from isles.ops.monitor.history_reader import (
    BrokerHistoryReader,
    StoreHistoryReader,
    check_index,
    index_snapshot,
    open_history,
)
from isles.ops.monitor.logs import Line, LogReader
from isles.ops.run_dir import RunFolder
from isles.proto.errors import ConfigError, IslesError, StoreError, UsageError
from isles.proto.ids import ContributionId
from isles.proto.messages import Row

_Entry = TypeVar("_Entry")

NO_LOGS: Final = "there is no run folder with logs: pass one, or pass a log with --log"
NO_UP: Final = "its processes were not started by `isles up`, which counts them"
NO_RELAYED: Final = "relays log forwarded contributions only with --log-level debug"
NO_ROWS: Final = "a broker does not serve contribution status rows: pass its run folder or store, on its own machine"


@contextmanager
def collect_evidence(
    run: Place | None,
    endpoint: BrokerEndpoint | None,
    timeout_seconds: float,
    *,
    key: Path | None = None,
    damaged_on_purpose: Sequence[str] = (),
    has_replay: bool = True,
    is_ended: bool = False,
    lines: Sequence[Line] | None = None,
) -> Iterator[Evidence]:
    """Collect all available evidence. Versions are read lazily and only within this context.

    Logs are read first, so that everything they report must be in the store snapshot taken afterwards.

    `lines` holds the logs of all processes if they are not in a run folder. The launcher sets `is_ended` when it has
    stopped the broker but still holds the folder's lock; the store is then read directly.

    Raises UsageError if there is no such run, StoreError if its index is damaged, or UnreachableError if its broker
    does not answer.
    """
    folder = RunFolder(run) if isinstance(run, Path) and (run / "logs").is_dir() else None
    if lines is not None:
        from_logs = logged_in(lines)
    else:
        from_logs = logged(folder) if folder is not None else {"missing": _missing_logs()}
    if isinstance(run, Path):
        check_index(run)
    with ExitStack() as stack:
        place = folder.store if folder is not None and is_ended else run
        reader = stack.enter_context(open_history(place, endpoint, timeout_seconds, key))
        is_going_on = is_leased(run) if isinstance(run, IndexUrl) else isinstance(reader, BrokerHistoryReader)
        versions, rows, unread = _versions_and_rows(reader, run, stack)
        is_deterministic = reader.record.sync.is_deterministic
        num_averaged = sum(not fragment.is_buffers for fragment in _manifest(reader).fragments)
        replayed, why = _replay(reader) if has_replay else (None, "it was not asked for")
        rejected = [*from_logs.pop("rejected", ()), *(row.id for row in rows or () if row.state == "rejected")]
        missing = {**from_logs.pop("missing"), "rows": unread, "the version history": why}
        yield Evidence(
            versions=versions,
            rows=None if rows is None else [StatusEntry(row.id, row.state, row.settled_in) for row in rows],
            rejected=rejected,
            num_averaged=num_averaged,
            is_deterministic=is_deterministic,
            replayed=replayed,
            damaged_on_purpose=damaged_on_purpose,
            missing=missing,
            is_going_on=is_going_on,
            **from_logs,
        )


def _versions_and_rows(
    reader: StoreHistoryReader | BrokerHistoryReader, run: Place | None, stack: ExitStack
) -> tuple[dict[int, Iterable[VersionEntry]], list[Row] | None, str]:
    """Return the versions by fragment, the status rows, and the reason if rows are unavailable.

    Both come from one snapshot if the store is local or shared.
    """
    if isinstance(run, IndexUrl):  # the replay may move `reader` to a newer snapshot
        reader = stack.enter_context(index_snapshot(run))
    if isinstance(reader, StoreHistoryReader):
        return _versions_on(reader), reader.rows(), ""
    if run is None:
        return _versions_on(reader), None, NO_ROWS
    try:
        snapshot = stack.enter_context(index_snapshot(run))
        return _versions_on(snapshot), snapshot.rows(), ""
    except (UsageError, StoreError, OSError) as error:
        return _versions_on(reader), None, str(error)


def _versions_on(reader: StoreHistoryReader | BrokerHistoryReader) -> dict[int, Iterable[VersionEntry]]:
    return {head.fragment: map(_version, pages(reader, head.fragment, 0)) for head in reader.heads()}


def _manifest(reader: StoreHistoryReader | BrokerHistoryReader) -> Any:
    from isles.proto.manifest import Manifest

    return Manifest.from_text(reader.record.manifest)


def _version(info: Any) -> VersionEntry:
    inputs = info.recipe.ingredients if info.recipe is not None else ()
    made_from = tuple((one.id, one.tokens) for one in inputs)
    bases = tuple(one.base_version for one in inputs)
    return VersionEntry(info.version, info.epoch, info.tokens_total, made_from, bases)


def _replay(reader: StoreHistoryReader | BrokerHistoryReader) -> tuple[list[ReplayOutcome] | None, str]:
    try:
        results = replay_run(reader, [head.fragment for head in reader.heads()])
    except ImportError:
        return None, "numpy is not installed here: replay needs it, although the broker does not"
    except (ConfigError, StoreUnavailableError):
        raise  # S3 could not be read, which says nothing about the run
    except UsageError as error:
        return None, str(error)
    except IslesError as error:
        return [ReplayOutcome(0, 1, 0, str(error))], ""
    return [_replayed(one) for one in results], ""


def _replayed(result: Any) -> ReplayOutcome:
    if result.difference is None:
        return ReplayOutcome(result.fragment, result.first, result.last)
    is_outrun = result.difference.kind == "outrun"
    return ReplayOutcome(result.fragment, result.first, result.last, result.difference.text, is_outrun)


# ------------------------------------------------------------------------------------------------------------ the logs


def _missing_logs() -> dict[str, str]:
    return dict.fromkeys(("the broker's log", "the log of `isles up`"), NO_LOGS)


def logged(folder: RunFolder) -> dict[str, Any]:
    """Return the `Evidence` fields that come from a run folder's logs, by name."""
    missing: dict[str, str] = {}
    restarts = folder.read_state().restarts  # before the log: a restart is logged, then counted
    broker = LogReader(folder.log("broker")).read()
    up = LogReader(folder.log("up")).read()
    if not up:
        missing["the log of `isles up`"] = f"{folder.log('up')} is missing or empty"
    summary = folder.read_summary() or {}
    from_logs = [LogReader(path).read() for path in sorted(folder.logs.glob("*.jsonl"))]
    return {
        **_of_broker(broker, missing, f"{folder.log('broker')} is missing or empty"),
        "held": [one for lines in from_logs for one in _held(lines)],
        "relayed": _relayed((line for lines in from_logs for line in lines), missing),
        "starts": _starts(up) if up else None,
        "num_up_starts": sum(line["event"] == "process.started" for line in up),
        "restarts_counted": restarts,
        "has_ended_in_order": bool(up) and up[-1]["event"] == "run.finished",
        "tokens_merged": summary.get("tokens_merged"),
        "missing": missing,
    }


def logged_in(lines: Sequence[Line]) -> dict[str, Any]:
    """Return the `Evidence` fields that come from the interleaved, ordered log lines of all processes.

    Debug-level `version.applied` lines are ignored, because they cannot be attributed to a process start.
    """
    missing = {"the log of `isles up`": NO_UP}
    broker = _in_epoch_order([line for line in lines if line.get("process") == "broker"])
    learners: dict[str, list[Line]] = {}
    for line in lines:
        if line["event"] in ("learner.joined", "learner.progressed"):
            learners.setdefault(str(line.get("learner")), []).append(line)
    return {
        **_of_broker(broker, missing, "the log that was given has no lines of a broker"),
        "held": [one for from_logs in learners.values() for one in _held(from_logs)],
        "relayed": _relayed(lines, missing),
        "missing": missing,
    }


def _in_epoch_order(lines: Sequence[Line]) -> list[Line]:
    """Order the lines of brokers that took turns on a shared store. A woken broker logs late, so time would not do."""
    shared = (line for line in lines if isinstance(line.get("broker_epoch"), int))
    ordered = iter(sorted(shared, key=lambda line: line["broker_epoch"]))
    return [next(ordered) if isinstance(line.get("broker_epoch"), int) else line for line in lines]


def _of_broker(lines: Sequence[Line], missing: dict[str, str], why: str) -> dict[str, Any]:
    if not lines:
        missing["the broker's log"] = why
        return {"accepted": None, "commits": None}
    commits = [one for line in lines if line["event"] == "round.committed" for one in _readable(line, _commit)]
    accepted, rejected = (_contributions(lines, f"contribution.{fate}") for fate in ("accepted", "rejected"))
    return {"accepted": accepted, "rejected": rejected, "commits": commits}


def _contributions(lines: Sequence[Line], event: str) -> list[ContributionId]:
    return [one for line in lines if line["event"] == event for one in _readable(line, lambda line: [_id_in(line)])]


def _id_in(line: Line) -> ContributionId:
    return ContributionId(str(line["learner"]), int(line["fragment"]), str(line["incarnation"]), int(line["number"]))


def _relayed(lines: Iterable[Line], missing: dict[str, str]) -> Sequence[RelayEntry] | None:
    """Return the contributions that relays logged: empty without relays, None if the relays logged none."""

    def read(line: Line) -> list[RelayEntry]:
        return [RelayEntry(str(line["id"]), _id_in(line), str(line.get("answer", "")))]

    has_relays, found = False, list[RelayEntry]()
    for line in lines:
        has_relays = has_relays or line["event"] == "relay.started"
        if line["event"] in ("contribution.kept", "contribution.forwarded"):
            found += _readable(line, read)
    if has_relays and not found:
        missing["relays"] = NO_RELAYED
        return None
    return tuple(found)


def _commit(line: Line) -> list[tuple[int, int, int]]:
    return [(int(line["fragment"]), int(line["version"]), int(line["epoch"]))]


def _readable(line: Line, read: Callable[[Line], list[_Entry]]) -> list[_Entry]:
    """Apply `read` to a line, or skip a malformed one. Skipping is safe: missing lines prove nothing."""
    try:
        return read(line)
    except (KeyError, TypeError, ValueError):
        return []


def _starts(lines: Sequence[Line]) -> dict[str, int]:
    starts: dict[str, int] = {}
    for line in lines:
        if line["event"] == "child.started":
            child = str(line.get("child"))
            starts[child] = starts.get(child, 0) + 1
    return starts


def _held(lines: Sequence[Line]) -> Iterator[HeldVersion]:
    """Yield the versions that a learner logged: on joining, in progress reports and, at debug level, on applying."""
    start, is_joining = 0, True
    for line in lines:
        if line["event"] == "process.started":
            start, is_joining = start + 1, True
        elif line["event"] == "learner.joined":
            start += not is_joining  # a second join implies a restart whose first lines are missing
            is_joining = False
        for fragment, version in _readable(line, _versions):
            is_early = is_joining and line["event"] == "version.applied"
            yield HeldVersion(str(line.get("learner")), start, fragment, version, is_early)


def _versions(line: Line) -> list[tuple[int, int]]:
    found: Iterable[tuple[Any, Any]] = ()
    match line["event"]:
        case "learner.joined":
            found = dict(line["versions"]).items()
        case "learner.progressed":
            found = enumerate(line["versions"])
        case "version.applied":
            found = [(line["fragment"], line["version"])]
    return [(int(fragment), int(version)) for fragment, version in found]
