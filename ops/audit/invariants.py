"""Check a run's guarantees against evidence from its store and logs. Performs no I/O.

Each guarantee yields one finding: it holds, is broken (with the first violations), or is unknown (with the reason). The
store is complete, but a killed process may lose its last log lines, so nothing is inferred from a missing line.

A month with 64 learners and 24 fragments produces two million versions from a hundred million contributions. Versions
are therefore streamed in one pass. Only violations, per-fragment totals and the outcomes of requested contributions are
kept, plus bitmaps of the contributions to the current fragment and of those in the broker's log.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from isles.proto.run.ids import ContributionId

BITS: Final = 1024
"""Contributions per bitmap block. Blocks are dense because a learner numbers its contributions consecutively."""


@dataclass(frozen=True, slots=True)
class VersionEntry:
    """A version read from the store."""

    version: int
    epoch: int
    tokens_total: int
    inputs: tuple[tuple[ContributionId, int], ...] = ()
    """Merge inputs as (contribution, tokens)."""
    base_versions: tuple[int, ...] = ()
    """Base version of each merge input."""
    is_rollback: bool = False
    discarded: tuple[ContributionId, ...] = ()
    """The contributions that were pending at that rollback."""


@dataclass(slots=True)
class FragmentTotals:
    """Running totals of one fragment."""

    num_versions: int = 0
    """Number of versions, including version 0."""
    tokens_total: int = 0
    """Token total of the newest version."""
    _epochs_from: list[int] = field(default_factory=list)
    """First version of each entry in `_epochs`."""
    _epochs: list[int] = field(default_factory=list)

    @property
    def epoch(self) -> int:
        """Epoch of the newest version."""
        return self._epochs[-1]

    def epoch_of(self, version: int) -> int:
        """Return the epoch of an existing version."""
        return self._epochs[bisect_right(self._epochs_from, version) - 1]

    def add(self, version: VersionEntry) -> None:
        """Append the next version."""
        if not self._epochs or version.epoch != self._epochs[-1]:
            self._epochs_from.append(self.num_versions)
            self._epochs.append(version.epoch)
        self.num_versions += 1
        self.tokens_total = version.tokens_total


class _Seen:
    """Bitmap set of contributions."""

    def __init__(self) -> None:
        self._bits: dict[tuple[str, int, str, int], int] = {}

    def __contains__(self, name: ContributionId) -> bool:
        key, bit = self._place(name)
        return bool(self._bits.get(key, 0) & bit)

    @staticmethod
    def _place(name: ContributionId) -> tuple[tuple[str, int, str, int], int]:
        return (name.learner, name.fragment, name.incarnation, name.number // BITS), 1 << name.number % BITS

    def add(self, name: ContributionId) -> bool:
        """Add a contribution and return whether it is new."""
        key, bit = self._place(name)
        before = self._bits.get(key, 0)
        self._bits[key] = before | bit
        return not before & bit


class VersionAudit:
    """Totals and violations accumulated over all merge records."""

    def __init__(self, wanted: Collection[ContributionId], accepted: Iterable[ContributionId] = ()) -> None:
        """Create an empty audit. It tracks where the `wanted` contributions are merged, and whether `accepted` are."""
        self.accepted = _Seen()
        self.accepted_again = Counter(name for name in accepted if not self.accepted.add(name))
        self.accepted_and_merged = _Seen()
        self.fragments: dict[int, FragmentTotals] = {}
        self.made_into: dict[ContributionId, int] = {}
        """Wanted contribution -> the version that it was merged into."""
        self.num_merged = 0
        self.learners: set[str] = set()
        self.num_bases = 0
        self.gaps: list[str] = []
        self.epoch_faults: list[str] = []
        self.token_faults: list[str] = []
        self.base_faults: list[str] = []
        self.rollbacks: dict[int, list[int]] = {}
        """Fragment -> the versions that rollbacks published."""
        self.rollback_faults: list[str] = []
        self.discarded: set[ContributionId] = set()
        self._wanted = wanted
        self._repeated: Counter[ContributionId] = Counter()
        self._misplaced: list[str] = []

    @property
    def merge_faults(self) -> list[str]:
        """Messages for contributions merged more than once or into the wrong fragment."""
        return [
            *(f"{name} is in {count + 1} merge records" for name, count in self._repeated.items()),
            *self._misplaced,
        ]

    def read(self, fragment: int, versions: Iterable[VersionEntry]) -> None:
        """Audit all versions of a fragment, oldest first."""
        totals = self.fragments[fragment] = FragmentTotals()
        seen, newest_bases = _Seen(), dict[str, int]()
        has_gap = has_miscounted = False
        tokens = 0
        for version in versions:
            if version.version != totals.num_versions and not has_gap:
                has_gap = True
                self.gaps.append(f"fragment {fragment}: version {totals.num_versions} is missing")
            if totals.num_versions and version.epoch < totals.epoch:
                self.epoch_faults.append(
                    f"fragment {fragment}: version {version.version} has epoch {version.epoch} after {totals.epoch}"
                )
            tokens = tokens + sum(one for _, one in version.inputs) if totals.num_versions else version.tokens_total
            if tokens != version.tokens_total and not has_miscounted:
                has_miscounted = True
                self.token_faults.append(
                    f"fragment {fragment}: version {version.version} counts {version.tokens_total} tokens, its merge "
                    f"records {tokens}"
                )
            totals.add(version)
            self._check_inputs(fragment, version, seen)
            self._check_bases(fragment, version, newest_bases)
            self._check_rollback(fragment, version)

    def _check_rollback(self, fragment: int, version: VersionEntry) -> None:
        if version.is_rollback:
            self.rollbacks.setdefault(fragment, []).append(version.version)
            self.discarded.update(version.discarded)
        elif (published := self.rollbacks.get(fragment)) and min(version.base_versions, default=0) < published[-1]:
            self.rollback_faults.append(
                f"fragment {fragment}: version {version.version} has work from before version {published[-1]}"
            )

    def _check_inputs(self, fragment: int, version: VersionEntry, seen: _Seen) -> None:
        for name, _ in version.inputs:
            if name.fragment != fragment:
                self._misplaced.append(f"{name} is in a merge record of fragment {fragment}")
            elif seen.add(name):
                self.num_merged += 1
            else:
                self._repeated[name] += 1
            if name in self._wanted:
                self.made_into[name] = version.version
            if name in self.accepted:
                self.accepted_and_merged.add(name)

    def _check_bases(self, fragment: int, version: VersionEntry, newest: dict[str, int]) -> None:
        """Check that a learner's base versions never decrease and precede the merged version.

        A learner contributes to a fragment in order. After a restart it resumes from the base of its last accepted
        contribution or from the head.
        """
        for (name, _), base in zip(version.inputs, version.base_versions, strict=False):
            before = newest.get(name.learner, 0)
            if base < before or base >= version.version:
                what = f"{name.learner}: fragment {fragment}: an input of version {version.version} is based on {base}"
                self.base_faults.append(f"{what}, after {before}" if base < before else what)
            newest[name.learner] = max(before, base)
            self.num_bases += 1
        self.learners.update(name.learner for name, _ in version.inputs)


Verdict = Literal["holds", "broken", "unknown"]

ACCEPTED: Final = "accepted"
"""The `answer` that a relay logs when the broker accepts a contribution."""
EXAMPLES_SHOWN: Final = 3
"""Violations listed per finding: enough to locate the rest."""


@dataclass(frozen=True, slots=True)
class StatusEntry:
    """Stored contribution status of one learner and fragment."""

    id: ContributionId
    state: str
    settled_in: int | None = None


class HeldVersion(NamedTuple):
    """A learner logged that it holds this version; `start` counts the starts of its process."""

    learner: str
    start: int
    fragment: int
    version: int
    is_joining: bool = False
    """The learner had not joined yet, so it may still hold the version from its checkpoint."""


@dataclass(frozen=True, slots=True)
class RelayEntry:
    """A relay's log entry for a contribution that it queued or forwarded."""

    relay: str
    id: ContributionId
    answer: str = ""
    """The broker's reply; empty while the contribution is in the relay's outbox."""


@dataclass(frozen=True, slots=True)
class ReplayOutcome:
    """Result of replaying one fragment."""

    fragment: int
    first: int
    last: int
    difference: str = ""
    is_outrun: bool = False
    """A running broker pruned the remaining versions before replay reached them. This is not a violation."""


@dataclass(frozen=True)
class Evidence:
    """Input of the audit. A field is None if unavailable, and `missing` then gives the reason."""

    versions: Mapping[int, Iterable[VersionEntry]]
    """Fragment -> all its versions, the oldest first; they are read once, one fragment after the other."""
    rows: Sequence[StatusEntry] | None = None
    accepted: Iterable[ContributionId] | None = None
    """Accepted contributions, in the order of the broker's log. Like `commits` and `held`, it is read several times."""
    has_lost_log_start: bool = False
    """Rotation has deleted the oldest lines of the broker's log."""
    rejected: Sequence[ContributionId] = ()
    """Rejected contributions, from logs and status rows."""
    commits: Iterable[tuple[int, int, int]] | None = None
    """Fragment, version and epoch of each committed round, as the broker logged them."""
    held: Iterable[HeldVersion] = ()
    """Versions that learners held, in the order of each learner's log."""
    relayed: Sequence[RelayEntry] | None = ()
    """Empty in a run without relays."""
    is_deterministic: bool = False
    """In a deterministic run, a restarted learner reapplies the versions after its checkpoint."""
    starts: Mapping[str, int] | None = None
    """Child -> how often `isles up` has started it."""
    num_up_starts: int = 0
    restarts_counted: Mapping[str, int] = field(default_factory=dict)
    has_ended_in_order: bool = False
    """Whether `isles up` logged `run.finished`. Only then are its counts complete."""
    tokens_merged: float | None = None
    """Token count from the summary, which is written shortly before the outer stops."""
    num_averaged: int = 0
    """Number of fragments in the mean of merged tokens: all except the buffer fragment."""
    replayed: Sequence[ReplayOutcome] | None = None
    damaged_on_purpose: Sequence[str] = ()
    """Digests of blobs that a fault has damaged."""
    missing: Mapping[str, str] = field(default_factory=dict)
    is_going_on: bool = False
    """The run is still live. Versions and rows then come from one snapshot taken after the logs were read."""


RELEASED_KEYS: Final = {
    "no contribution is merged twice": "no contribution is in two recipes",
    "contribution states match the merge records": "rows agree with recipes",
    "relayed contributions reached the broker": "what relays handed over is at the broker",
    "token totals match the merge records": "tokens merged are the sum over the recipes",
    "the history replays bit for bit": "the tape replays bit by bit",
}
"""Guarantee -> its earlier wording, which programs match in JSON output and logs."""


@dataclass(frozen=True, slots=True)
class Finding:
    """Result of checking one guarantee."""

    guarantee: str
    """The guarantee as it is shown to users."""
    verdict: Verdict
    text: str
    at_end: str = ""
    """Clause naming the part that can only be checked after the run ends, if any."""

    @property
    def key(self) -> str:
        """The guarantee's identifier in JSON output and logs, which never changes."""
        return RELEASED_KEYS.get(self.guarantee, self.guarantee)


def guarantee_of(key: str) -> str:
    """Return the guarantee that has this identifier."""
    return next((guarantee for guarantee, known in RELEASED_KEYS.items() if known == key), key)


def check(evidence: Evidence) -> list[Finding]:
    """Check all guarantees, in dependency order."""
    wanted = {*(row.id for row in evidence.rows or ()), *(entry.id for entry in evidence.relayed or ())}
    audit = VersionAudit(wanted, evidence.accepted or ())
    for fragment, versions in evidence.versions.items():
        audit.read(fragment, versions)
    return [
        _contiguous(audit),
        _epochs(audit),
        _commits(evidence, audit),
        _merged_once(audit),
        *([_rollbacks(audit)] if audit.rollbacks else []),
        _outcomes(evidence, audit),
        _rows(evidence, audit),
        *([] if evidence.relayed == () else [_relayed(evidence, audit)]),
        _tokens(evidence, audit),
        _learners(evidence, audit),
        _restarts(evidence),
        _replay(evidence),
    ]


def has_passed(findings: Iterable[Finding]) -> bool:
    """Return whether no guarantee is broken."""
    return all(finding.verdict != "broken" for finding in findings)


def _finding(guarantee: str, faults: Sequence[str], text: str, at_end: str = "") -> Finding:
    if not faults:
        return Finding(guarantee, "holds", text, at_end)
    rest = f"; and {len(faults) - EXAMPLES_SHOWN} more" if len(faults) > EXAMPLES_SHOWN else ""
    return Finding(guarantee, "broken", "; ".join(faults[:EXAMPLES_SHOWN]) + rest, at_end)


def _unknown(guarantee: str, evidence: Evidence, what: str) -> Finding:
    return Finding(guarantee, "unknown", evidence.missing.get(what, f"no data is available on {what}"))


# ------------------------------------------------------------------------------------------------------- the versions


def _contiguous(audit: VersionAudit) -> Finding:
    total = sum(max(0, totals.num_versions - 1) for totals in audit.fragments.values())
    text = f"{total} versions of {len(audit.fragments)} fragments, none missing"
    return _finding("versions are contiguous", audit.gaps, text)


def _epochs(audit: VersionAudit) -> Finding:
    text = f"newest epochs {_in_order(totals.epoch for totals in audit.fragments.values() if totals.num_versions)}"
    return _finding("epochs never go back", audit.epoch_faults, text)


def _commits(evidence: Evidence, audit: VersionAudit) -> Finding:
    guarantee = "rounds that were announced exist"
    if evidence.commits is None:
        return _unknown(guarantee, evidence, "the broker's log")
    faults, newest = [], dict[int, int]()
    for fragment, version, epoch in evidence.commits:
        if version <= newest.get(fragment, 0):
            faults.append(f"fragment {fragment}: version {version} was committed after {newest[fragment]}")
        newest[fragment] = version
        totals = audit.fragments.get(fragment)
        if totals is None or version >= totals.num_versions:
            faults.append(f"fragment {fragment}: version {version} was announced and is not in the store")
        elif totals.epoch_of(version) != epoch:
            faults.append(f"fragment {fragment}: version {version} has another epoch than was announced")
    num_commits = sum(1 for _ in evidence.commits)
    return _finding(guarantee, faults, f"{num_commits} announced rounds are in the store{_coverage(evidence)}")


def _coverage(evidence: Evidence) -> str:
    return "; earlier ones have been rotated out of the log" if evidence.has_lost_log_start else ""


# -------------------------------------------------------------------------------------------------- the contributions


def _merged_once(audit: VersionAudit) -> Finding:
    text = f"{audit.num_merged} contributions, each in one"
    return _finding("no contribution is merged twice", audit.merge_faults, text)


def _rollbacks(audit: VersionAudit) -> Finding:
    text = f"rollbacks: {max(map(len, audit.rollbacks.values()))}"
    return _finding("no work from before a rollback is merged after it", audit.rollback_faults, text)


def _outcomes(evidence: Evidence, audit: VersionAudit) -> Finding:
    guarantee = "every accepted contribution is merged once, rejected, or pending at the head"
    if evidence.accepted is None:
        return _unknown(guarantee, evidence, "the broker's log")
    rejected = set(evidence.rejected)
    pending, superseded = _pending(evidence), _superseded(evidence)
    outcomes = Counter[str]()
    faults = []
    for name in evidence.accepted:
        if name in audit.accepted_and_merged:
            outcomes["merged"] += 1
            if name in rejected:
                faults.append(f"{name} was rejected, and is in a merge record")
        elif name in audit.discarded:
            outcomes["discarded by a rollback"] += 1
        elif name in rejected:
            outcomes["rejected"] += 1
        elif name in pending:
            outcomes["pending"] += 1
        elif name in superseded:
            outcomes["settled since the log was read"] += 1
        else:
            faults.append(f"{name} was accepted and then lost")
    faults += [f"{name} was accepted {count + 1} times" for name, count in audit.accepted_again.items()]
    always = ("merged", "rejected", "pending")
    text = ", ".join(f"{outcomes[outcome]} {outcome}" for outcome in (*always, *(outcomes.keys() - always)))
    at_end = "what becomes of the pending ones" if evidence.is_going_on and outcomes["pending"] else ""
    return _finding(guarantee, faults, f"of {outcomes.total()} accepted: {text}{_coverage(evidence)}", at_end)


def _newest_accepted(evidence: Evidence) -> set[ContributionId]:
    """Return the newest accepted contribution of each learner and fragment."""
    return set({(name.learner, name.fragment): name for name in evidence.accepted or ()}.values())


def _pending(evidence: Evidence) -> set[ContributionId]:
    """Return the pending contributions. Without rows, assume the newest of each learner and fragment."""
    if evidence.rows is None:
        return _newest_accepted(evidence)
    return {row.id for row in evidence.rows if row.state == "pending"}


def _superseded(evidence: Evidence) -> set[ContributionId]:
    """Return a live run's contributions that were superseded after the broker's log was read.

    Their rejection may also have been logged after that read.
    """
    rows = {(row.id.learner, row.id.fragment): row.id for row in evidence.rows or ()} if evidence.is_going_on else {}
    return {
        name
        for name in _newest_accepted(evidence)
        if (found := rows.get((name.learner, name.fragment))) is not None
        and (found.incarnation != name.incarnation or found.number > name.number)
    }


def _rows(evidence: Evidence, audit: VersionAudit) -> Finding:
    guarantee = "contribution states match the merge records"
    if evidence.rows is None:
        return _unknown(guarantee, evidence, "rows")
    faults = []
    for row in evidence.rows:
        found = audit.made_into.get(row.id)
        if row.state == "merged" and found != row.settled_in:
            faults.append(f"the row says {row.id} is in version {row.settled_in}, the merge records say {found}")
        elif row.state != "merged" and found is not None:
            faults.append(f"the row says {row.id} is {row.state}, and it is in version {found}")
    return _finding(guarantee, faults, f"{len(evidence.rows)} rows")


def _relayed(evidence: Evidence, audit: VersionAudit) -> Finding:
    """Check that the broker has every contribution that it acknowledged to a relay.

    The relay deletes its copy at that point. A status row never returns to an older contribution.
    """
    guarantee = "relayed contributions reached the broker"
    if evidence.relayed is None:
        return _unknown(guarantee, evidence, "relays")
    newest = {(row.id.learner, row.id.fragment): row.id for row in evidence.rows or ()}
    taken = {one.id for one in evidence.relayed}
    known = {*audit.made_into, *evidence.rejected, *(name for name in taken if name in audit.accepted)}
    handed_over = {one.id: one.relay for one in evidence.relayed if one.answer}
    faults = []
    for one in evidence.relayed:
        if one.answer != ACCEPTED or one.id in known:
            continue
        if evidence.rows is None:
            return _unknown(guarantee, evidence, "rows")
        row = newest.get((one.id.learner, one.id.fragment))
        if row is None or (row.incarnation == one.id.incarnation and row.number < one.id.number):
            faults.append(f"{one.relay} forwarded {one.id}, and the broker does not have it")
    counts = Counter(handed_over.values())
    text = ", ".join(f"{counts[relay]} by {relay}" for relay in sorted(counts)) or "none yet"
    num_left = len(taken - handed_over.keys() - known)
    return _finding(guarantee, faults, text + (f"; {num_left} did not get there by a relay" if num_left else ""))


def _tokens(evidence: Evidence, audit: VersionAudit) -> Finding:
    faults = list(audit.token_faults)
    heads = [totals.tokens_total for _, totals in sorted(audit.fragments.items()) if totals.num_versions]
    averaged = heads[: evidence.num_averaged or len(heads)]
    merged = sum(averaged) / len(averaged) if averaged else 0.0
    if evidence.tokens_merged is not None and evidence.tokens_merged > merged + 1:
        faults.append(f"the summary counts {evidence.tokens_merged:.0f} merged tokens, the versions {merged:.0f}")
    at_end = "whether the summary counts as many tokens" if evidence.is_going_on else ""
    text = f"{merged:,.0f} tokens, mean over fragments"
    return _finding("token totals match the merge records", faults, text, at_end)


# ---------------------------------------------------------------------------------------- learners, restarts and replay


def _learners(evidence: Evidence, audit: VersionAudit) -> Finding:
    """Check that learners' versions never decrease, using the bases in merge records and the learners' logs."""
    guarantee = "no worker applies an older version after a newer one"
    entries = Counter(held.learner for held in evidence.held)
    if not audit.num_bases and not entries:
        return _unknown(guarantee, evidence, "versions of workers")
    learners = audit.learners.union(entries)
    text = f"bases of {audit.num_bases} contributions and {entries.total()} log entries of {len(learners)} workers"
    return _finding(guarantee, [*audit.base_faults, *_held_faults(evidence)], text)


def _held_faults(evidence: Evidence) -> Iterable[str]:
    """Yield a message for each logged version that is older than one held before.

    Versions only grow within a process start. A learner that has joined holds the current heads, which are at least as
    new as any version from its earlier starts.
    """
    here, before = dict[tuple[str, int], tuple[int, int]](), dict[tuple[str, int], int]()
    for one in evidence.held:
        key = (one.learner, one.fragment)
        start, newest = here.get(key, (one.start, 0))
        if start != one.start:
            before[key] = max(before.get(key, 0), newest)
            newest = 0
        has_to_be_newest = not one.is_joining and not evidence.is_deterministic
        least = max(newest, before.get(key, 0)) if has_to_be_newest else newest
        if one.version < least:
            yield f"{one.learner}: fragment {one.fragment}: version {one.version} after {least}"
        here[key] = one.start, max(newest, one.version)


def _restarts(evidence: Evidence) -> Finding:
    guarantee = "restarts are counted"
    if evidence.starts is None or not evidence.num_up_starts:
        return _unknown(guarantee, evidence, "the log of `isles up`")
    faults = []
    for child in sorted(evidence.starts):
        logged = evidence.starts[child] - min(evidence.num_up_starts, evidence.starts[child])
        counted = evidence.restarts_counted.get(child, 0)
        is_right = (
            counted == logged or (counted < logged and not evidence.has_ended_in_order) or evidence.num_up_starts > 1
        )
        if not is_right:
            faults.append(f"{child} was restarted {logged} times, and {counted} were counted")
    num = sum(evidence.restarts_counted.values())
    at_end = "whether all restarts were counted, as the count is saved periodically" if evidence.is_going_on else ""
    return _finding(guarantee, faults, "1 restart" if num == 1 else f"{num} restarts", at_end)


def _replay(evidence: Evidence) -> Finding:
    guarantee = "the history replays bit for bit"
    if evidence.replayed is None:
        return _unknown(guarantee, evidence, "the version history")
    names = [digest[:12] for digest in evidence.damaged_on_purpose]
    faults, losses = [], []
    for one in evidence.replayed:
        damaged = next((name for name in names if name in one.difference), "")
        if one.is_outrun:
            losses.append(f"fragment {one.fragment} only up to {one.last}: {one.difference}")
        elif damaged:
            losses.append(f"fragment {one.fragment} only up to {one.last}, as blob {damaged} was damaged on purpose")
        elif one.difference:
            faults.append(f"fragment {one.fragment}: {one.difference}")
    num_versions = sum(max(0, one.last - one.first + 1) for one in evidence.replayed)
    return _finding(guarantee, faults, "; ".join([f"{num_versions} versions recomputed", *losses]))


def _in_order(numbers: Iterable[int]) -> str:
    distinct = sorted(set(numbers))
    return ", ".join(map(str, distinct[:8])) or "none"
