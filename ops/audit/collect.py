"""Collect the evidence for `isles check` from a run folder, a store or a running broker."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import takewhile
from pathlib import Path
from typing import Any, Final

from isles.brokers.store.errors import StoreUnavailableError
from isles.brokers.store.places import Place, is_leased
from isles.brokers.store.urls import IndexUrl
from isles.ops.audit.invariants import Evidence, HeldVersion, RelayEntry, ReplayOutcome, StatusEntry, VersionEntry
from isles.ops.audit.replay import replay_run
from isles.ops.audit.spool import Spool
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
from isles.proto.messages import Head, Row
from isles.proto.observability.rotation import has_lost_start
from isles.proto.run.ids import ContributionId
lazy from isles.proto.run.manifest import Manifest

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
    lines: Iterable[Line] | None = None,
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
    if isinstance(reader, StoreHistoryReader):
        return *_snapshot_of(reader), ""
    if run is None:
        return _versions_on(reader), None, NO_ROWS
    try:
        return *_snapshot_of(stack.enter_context(index_snapshot(run))), ""
    except (UsageError, StoreError, OSError) as error:
        return _versions_on(reader), None, str(error)


def _snapshot_of(reader: StoreHistoryReader) -> tuple[dict[int, Iterable[VersionEntry]], list[Row]]:
    """Leave out the later versions, which the reader sees if a broker moves it to a newer snapshot."""

    def versions(head: Head) -> Iterable[VersionEntry]:
        return map(_version, takewhile(lambda info: info.version <= head.version, pages(reader, head.fragment, 0)))

    heads, rows = reader.heads_and_rows()
    return {head.fragment: versions(head) for head in heads}, rows


def _versions_on(reader: BrokerHistoryReader) -> dict[int, Iterable[VersionEntry]]:
    return {head.fragment: map(_version, pages(reader, head.fragment, 0)) for head in reader.heads()}


def _manifest(reader: StoreHistoryReader | BrokerHistoryReader) -> Any:
    return Manifest.from_text(reader.record.manifest)


def _version(info: Any) -> VersionEntry:
    inputs = info.recipe.ingredients if info.recipe is not None else ()
    made_from = tuple((one.id, one.tokens) for one in inputs)
    bases = tuple(one.base_version for one in inputs)
    return VersionEntry(
        info.version, info.epoch, info.tokens_total, made_from, bases, info.restored_from is not None, info.discarded
    )


def _replay(reader: StoreHistoryReader | BrokerHistoryReader) -> tuple[list[ReplayOutcome] | None, str]:
    try:
        results = replay_run(reader, [head.fragment for head in reader.heads()])
    except ImportError:
        return None, "numpy is not installed here: replay needs it, although the broker does not"
    except ConfigError, StoreUnavailableError:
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
    restarts = folder.read_state().restarts  # before the log: a restart is logged, then counted
    entries, broker, up = _LogEntries(), folder.log("broker"), folder.log("up")
    for line in LogReader(broker).stream():
        entries.add_of_broker(line)
    starts, num_up_starts, last_event = Counter[str](), 0, ""
    for line in LogReader(up).stream():
        last_event = line["event"]
        num_up_starts += last_event == "process.started"
        if last_event == "child.started":
            starts[str(line.get("child"))] += 1
    missing = {}
    if not last_event:
        missing["the log of `isles up`"] = f"{up} is missing or empty"
    elif has_lost_start(up):
        missing["the log of `isles up`"] = f"rotation has deleted the start of {up}"
    summary = folder.read_summary() or {}
    for path in sorted(set(folder.logs.glob("*.jsonl")) - {broker, up}):
        for line in LogReader(path).stream():
            entries.add_of_learner(line, path.name)
            entries.add_of_relay(line)
    return {
        **entries.fields(missing, f"{broker} is missing or empty"),
        "has_lost_log_start": has_lost_start(broker),
        "starts": None if missing else starts,
        "num_up_starts": num_up_starts,
        "restarts_counted": restarts,
        "has_ended_in_order": last_event == "run.finished",
        "tokens_merged": summary.get("tokens_merged"),
    }


def logged_in(lines: Iterable[Line]) -> dict[str, Any]:
    """Return the `Evidence` fields that come from the interleaved, ordered log lines of all processes.

    Debug-level `version.applied` lines are ignored, because they cannot be attributed to a process start.
    """
    entries = _LogEntries()
    for line in lines:
        if line.get("process") == "broker":
            entries.add_of_broker(line)
        if line["event"] in ("learner.joined", "learner.progressed"):
            entries.add_of_learner(line, str(line.get("learner")))
        entries.add_of_relay(line)
    return entries.fields({"the log of `isles up`": NO_UP}, "the log that was given has no lines of a broker")


class _LogEntries:
    """Takes log lines one at a time, and keeps the entries that every round adds in temporary files."""

    def __init__(self) -> None:
        self._accepted = Spool(ContributionId._make)
        self._commits: Spool[tuple[int, ...]] = Spool(tuple)
        self._held = Spool(HeldVersion._make)
        self._rejected: list[ContributionId] = []
        self._relayed: list[RelayEntry] = []
        self._has_broker = self._has_relays = False
        self._newest_epoch = 0
        self._starts: dict[str, tuple[int, bool]] = {}
        """Writer of a log -> how often its process has started, and whether it has yet to join."""

    def add_of_broker(self, line: Line) -> None:
        """Add a broker's line. Brokers that took turns are ordered by epoch, because a woken one logs late."""
        epoch = line.get("broker_epoch")
        if not isinstance(epoch, int):
            epoch = self._newest_epoch
        self._has_broker, self._newest_epoch = True, max(epoch, self._newest_epoch)
        match line["event"]:
            case "round.committed":
                self._commits.extend(_readable(line, _commit), epoch)
            case "contribution.accepted":
                self._accepted.extend(_readable(line, lambda line: [_id_in(line)]), epoch)
            case "contribution.rejected":
                self._rejected += _readable(line, lambda line: [_id_in(line)])

    def add_of_learner(self, line: Line, writer: str) -> None:
        """Add the versions that a learner logged: on joining, in progress reports and, at debug level, on applying."""
        start, is_joining = self._starts.get(writer, (0, True))
        if line["event"] == "process.started":
            start, is_joining = start + 1, True
        elif line["event"] == "learner.joined":
            start += not is_joining  # a second join implies a restart whose first lines are missing
            is_joining = False
        self._starts[writer] = start, is_joining
        learner, is_early = str(line.get("learner")), is_joining and line["event"] == "version.applied"
        self._held.extend(HeldVersion(learner, start, *held, is_early) for held in _readable(line, _versions))

    def add_of_relay(self, line: Line) -> None:
        self._has_relays |= line["event"] == "relay.started"
        if line["event"] in ("contribution.kept", "contribution.forwarded"):
            self._relayed += _readable(line, _relay_entry)

    def fields(self, missing: dict[str, str], why_no_broker: str) -> dict[str, Any]:
        """Return the entries as `Evidence` fields, with the reasons in `missing` and those for absent entries."""
        missing = dict(missing)
        if not self._has_broker:
            missing["the broker's log"] = why_no_broker
        if self._has_relays and not self._relayed:
            missing["relays"] = NO_RELAYED
        return {
            "accepted": self._accepted if self._has_broker else None,
            "commits": self._commits if self._has_broker else None,
            "rejected": self._rejected,
            "held": self._held,
            "relayed": None if "relays" in missing else tuple(self._relayed),
            "missing": missing,
        }


def _id_in(line: Line) -> ContributionId:
    return ContributionId(str(line["learner"]), int(line["fragment"]), str(line["incarnation"]), int(line["number"]))


def _relay_entry(line: Line) -> list[RelayEntry]:
    return [RelayEntry(str(line["id"]), _id_in(line), str(line.get("answer", "")))]


def _commit(line: Line) -> list[tuple[int, int, int]]:
    return [(int(line["fragment"]), int(line["version"]), int(line["epoch"]))]


def _readable[Entry](line: Line, read: Callable[[Line], Sequence[Entry]]) -> Sequence[Entry]:
    """Apply `read` to a line, or skip a malformed one. Skipping is safe: missing lines prove nothing."""
    try:
        return read(line)
    except KeyError, TypeError, ValueError:
        return []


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
