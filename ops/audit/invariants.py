"""Whether a run kept its promises, whatever happened to its processes. Pure: over facts from its store and logs.

Each promise is one finding: it holds, it was broken (and where first), or it could not be checked (and why). What the
store says is complete; what logs say is not, since a killed process takes its last lines with it. So nothing is
concluded from a line that is missing, only from lines that are there.

What the versions of a run say of each other and of its contributions, read in one pass. Pure.

A month of 64 learners and 24 fragments has two million versions, made from a hundred million contributions. So versions
are read one after the other and let go of; what is remembered are faults, a few numbers of each fragment, what became
of the contributions that somebody asks for, and while a fragment is read one bit for each contribution to it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

from isles.proto.ids import ContributionId

BITS: Final = 1024
"""Contributions that share one number in memory: those of a learner are drawn one after the other."""


@dataclass(frozen=True, slots=True)
class VersionFact:
    """One version, as the store has it."""

    version: int
    epoch: int
    tokens_total: int
    ingredients: tuple[tuple[ContributionId, int], ...] = ()
    """What it was made from, each with its tokens."""
    base_versions: tuple[int, ...] = ()
    """Of each ingredient: the version that its learner held when it was made."""


@dataclass(slots=True)
class FragmentBook:
    """What is remembered of one fragment."""

    num_versions: int = 0
    """With version 0."""
    tokens_total: int = 0
    """Of the newest version."""
    _epochs_from: list[int] = field(default_factory=list)
    """Where in the line of versions another epoch begins."""
    _epochs: list[int] = field(default_factory=list)

    @property
    def epoch(self) -> int:
        """Of the newest version."""
        return self._epochs[-1]

    def epoch_of(self, version: int) -> int:
        """That of a version that is there."""
        return self._epochs[bisect_right(self._epochs_from, version) - 1]

    def add(self, version: VersionFact) -> None:
        """The next version."""
        if not self._epochs or version.epoch != self._epochs[-1]:
            self._epochs_from.append(self.num_versions)
            self._epochs.append(version.epoch)
        self.num_versions += 1
        self.tokens_total = version.tokens_total


class _Seen:
    """Contributions to one fragment."""

    def __init__(self) -> None:
        self._bits: dict[tuple[str, str, int], int] = {}

    def add(self, name: ContributionId) -> bool:
        """Whether it is a new one."""
        key, bit = (name.learner, name.incarnation, name.number // BITS), 1 << name.number % BITS
        before = self._bits.get(key, 0)
        self._bits[key] = before | bit
        return not before & bit


class Books:
    """What all recipes together say, and what is wrong with them."""

    def __init__(self, wanted: Collection[ContributionId]) -> None:
        """`wanted` are the contributions of which somebody will ask what became of them."""
        self.fragments: dict[int, FragmentBook] = {}
        self.made_into: dict[ContributionId, int] = {}
        """Of those that are wanted: the version that each was merged into."""
        self.num_merged = 0
        self.learners: set[str] = set()
        self.num_bases = 0
        self.gaps: list[str] = []
        self.epoch_faults: list[str] = []
        self.token_faults: list[str] = []
        self.base_faults: list[str] = []
        self._wanted = wanted
        self._repeated: Counter[ContributionId] = Counter()
        self._astray: list[str] = []

    @property
    def merge_faults(self) -> list[str]:
        """Contributions that are where they must not be."""
        return [*(f"{name} is in {count + 1} recipes" for name, count in self._repeated.items()), *self._astray]

    def read(self, fragment: int, versions: Iterable[VersionFact]) -> None:
        """All versions of a fragment, the oldest first."""
        book = self.fragments[fragment] = FragmentBook()
        seen, newest_bases = _Seen(), dict[str, int]()
        has_gap = has_miscounted = False
        tokens = 0
        for version in versions:
            if version.version != book.num_versions and not has_gap:
                has_gap = True
                self.gaps.append(f"fragment {fragment}: version {book.num_versions} is missing")
            if book.num_versions and version.epoch < book.epoch:
                self.epoch_faults.append(
                    f"fragment {fragment}: version {version.version} has epoch {version.epoch} after {book.epoch}"
                )
            tokens = tokens + sum(one for _, one in version.ingredients) if book.num_versions else version.tokens_total
            if tokens != version.tokens_total and not has_miscounted:
                has_miscounted = True
                self.token_faults.append(
                    f"fragment {fragment}: version {version.version} counts {version.tokens_total} tokens, its recipes "
                    f"{tokens}"
                )
            book.add(version)
            self._take_ingredients(fragment, version, seen)
            self._take_bases(fragment, version, newest_bases)

    def _take_ingredients(self, fragment: int, version: VersionFact, seen: _Seen) -> None:
        for name, _ in version.ingredients:
            if name.fragment != fragment:
                self._astray.append(f"{name} is in a recipe of fragment {fragment}")
            elif seen.add(name):
                self.num_merged += 1
            else:
                self._repeated[name] += 1
            if name in self._wanted:
                self.made_into[name] = version.version

    def _take_bases(self, fragment: int, version: VersionFact, newest: dict[str, int]) -> None:
        """A learner contributes to a fragment in order, and a restarted one goes on from what its last accepted
        contribution was based on, or from the head: no base is ever older than the one before it.
        """
        for (name, _), base in zip(version.ingredients, version.base_versions, strict=False):
            before = newest.get(name.learner, 0)
            if base < before or base >= version.version:
                what = f"{name.learner}: fragment {fragment}: what is in version {version.version} is based on {base}"
                self.base_faults.append(f"{what}, after {before}" if base < before else what)
            newest[name.learner] = max(before, base)
            self.num_bases += 1
        self.learners.update(name.learner for name, _ in version.ingredients)


Verdict = Literal["holds", "broken", "unknown"]

ACCEPTED: Final = "accepted"
"""What a relay logs of a contribution that the broker has taken."""
EXAMPLES_SHOWN: Final = 3
"""Of what is wrong: enough to find the rest."""


@dataclass(frozen=True, slots=True)
class RowFact:
    """The permanent row of one learner and fragment."""

    id: ContributionId
    state: str
    settled_in: int | None = None


@dataclass(frozen=True, slots=True)
class HeldFact:
    """A learner logged that it holds this version; `start` counts the starts of its process."""

    learner: str
    start: int
    fragment: int
    version: int
    is_joining: bool = False
    """Whether it had not joined yet: on its way to the head it holds what its checkpoint had."""


@dataclass(frozen=True, slots=True)
class RelayedFact:
    """A relay logged that it has this contribution, or what the broker said to it."""

    relay: str
    id: ContributionId
    answer: str = ""
    """Of the broker; empty = it is on the relay's disk."""


@dataclass(frozen=True, slots=True)
class ReplayFact:
    """What came of recomputing one fragment."""

    fragment: int
    first: int
    last: int
    difference: str = ""
    is_outrun: bool = False
    """Whether a running broker let go of the rest before it was reached, which breaks no promise."""


@dataclass(frozen=True)
class Facts:
    """All that is known of a run; None = could not be had, and then `missing` says why."""

    versions: Mapping[int, Iterable[VersionFact]]
    """Fragment -> all its versions, the oldest first; they are read once, one fragment after the other."""
    rows: Sequence[RowFact] | None = None
    accepted: Sequence[ContributionId] | None = None
    """As the broker logged them, in order."""
    rejected: Sequence[ContributionId] = ()
    """From logs and rows."""
    commits: Sequence[tuple[int, int, int]] | None = None
    """Fragment, version and epoch of each committed round, as the broker logged them."""
    held: Sequence[HeldFact] = ()
    """In the order of each learner's log."""
    relayed: Sequence[RelayedFact] | None = ()
    """Empty in a run without relays."""
    is_deterministic: bool = False
    """A learner of such a run that is started again goes through the versions after its checkpoint once more."""
    starts: Mapping[str, int] | None = None
    """Child -> how often `isles up` has started it."""
    num_up_starts: int = 0
    restarts_counted: Mapping[str, int] = field(default_factory=dict)
    has_ended_in_order: bool = False
    """Whether `isles up` got to write its last words: only then its counts are complete."""
    tokens_merged: float | None = None
    """As the summary has it, which is written a moment before the outer stops."""
    num_averaged: int = 0
    """Fragments that the mean of merged tokens is taken over: all but the one of the buffers."""
    replayed: Sequence[ReplayFact] | None = None
    damaged_on_purpose: Sequence[str] = ()
    """Digests of blobs that a fault has damaged."""
    missing: Mapping[str, str] = field(default_factory=dict)
    is_going_on: bool = False
    """Whether the run had not ended. Then the versions and rows are those of one moment after all lines of the logs."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One promise and what became of it."""

    promise: str
    verdict: Verdict
    text: str
    at_end: str = ""
    """What only the end of a run that is going on can tell: half a sentence; empty = nothing."""


def check(facts: Facts) -> list[Finding]:
    """All promises, in the order in which they build on one another."""
    wanted = {*(facts.accepted or ()), *(row.id for row in facts.rows or ()), *(one.id for one in facts.relayed or ())}
    books = Books(wanted)
    for fragment, versions in facts.versions.items():
        books.read(fragment, versions)
    return [
        _contiguous(books),
        _epochs(books),
        _commits(facts, books),
        _merged_once(books),
        _fates(facts, books),
        _rows(facts, books),
        *([] if facts.relayed == () else [_relayed(facts, books)]),
        _tokens(facts, books),
        _learners(facts, books),
        _restarts(facts),
        _replay(facts),
    ]


def is_kept(findings: Iterable[Finding]) -> bool:
    """Whether nothing was broken."""
    return all(finding.verdict != "broken" for finding in findings)


def _finding(promise: str, faults: Sequence[str], text: str, at_end: str = "") -> Finding:
    if not faults:
        return Finding(promise, "holds", text, at_end)
    rest = f"; and {len(faults) - EXAMPLES_SHOWN} more" if len(faults) > EXAMPLES_SHOWN else ""
    return Finding(promise, "broken", "; ".join(faults[:EXAMPLES_SHOWN]) + rest, at_end)


def _unknown(promise: str, facts: Facts, what: str) -> Finding:
    return Finding(promise, "unknown", facts.missing.get(what, f"there is nothing to read about {what}"))


# ------------------------------------------------------------------------------------------------------- the versions


def _contiguous(books: Books) -> Finding:
    total = sum(max(0, book.num_versions - 1) for book in books.fragments.values())
    text = f"{total} versions of {len(books.fragments)} fragments, none missing"
    return _finding("versions are contiguous", books.gaps, text)


def _epochs(books: Books) -> Finding:
    text = f"newest epochs {_in_order(book.epoch for book in books.fragments.values() if book.num_versions)}"
    return _finding("epochs never go back", books.epoch_faults, text)


def _commits(facts: Facts, books: Books) -> Finding:
    promise = "rounds that were announced exist"
    if facts.commits is None:
        return _unknown(promise, facts, "the broker's log")
    faults, newest = [], dict[int, int]()
    for fragment, version, epoch in facts.commits:
        if version <= newest.get(fragment, 0):
            faults.append(f"fragment {fragment}: version {version} was committed after {newest[fragment]}")
        newest[fragment] = version
        book = books.fragments.get(fragment)
        if book is None or version >= book.num_versions:
            faults.append(f"fragment {fragment}: version {version} was announced and is not in the store")
        elif book.epoch_of(version) != epoch:
            faults.append(f"fragment {fragment}: version {version} has another epoch than was announced")
    return _finding(promise, faults, f"{len(facts.commits)} announced rounds are in the store")


# -------------------------------------------------------------------------------------------------- the contributions


def _merged_once(books: Books) -> Finding:
    text = f"{books.num_merged} contributions, each in one"
    return _finding("no contribution is in two recipes", books.merge_faults, text)


def _fates(facts: Facts, books: Books) -> Finding:
    promise = "every accepted contribution is merged once, rejected, or pending at the head"
    if facts.accepted is None:
        return _unknown(promise, facts, "the broker's log")
    rejected = set(facts.rejected)
    pending, outdone = _pending(facts), _outdone(facts)
    fates = Counter[str]()
    faults = []
    for name in facts.accepted:
        if name in books.made_into:
            fates["merged"] += 1
            if name in rejected:
                faults.append(f"{name} was rejected, and is in a recipe")
        elif name in rejected:
            fates["rejected"] += 1
        elif name in pending:
            fates["pending"] += 1
        elif name in outdone:
            fates["settled since the log was read"] += 1
        else:
            faults.append(f"{name} was accepted and then lost")
    told = Counter(facts.accepted)
    faults += [f"{name} was accepted {count} times" for name, count in told.items() if count > 1]
    always = ("merged", "rejected", "pending")
    text = ", ".join(f"{fates[fate]} {fate}" for fate in (*always, *(fates.keys() - always)))
    at_end = "what becomes of the pending ones" if facts.is_going_on and fates["pending"] else ""
    return _finding(promise, faults, f"of {len(facts.accepted)} accepted: {text}", at_end)


def _newest_accepted(facts: Facts) -> set[ContributionId]:
    """That of each learner and fragment."""
    return set({(name.learner, name.fragment): name for name in facts.accepted or ()}.values())


def _pending(facts: Facts) -> set[ContributionId]:
    """Those that are, or without rows those that may be: the newest of each learner and fragment."""
    if facts.rows is None:
        return _newest_accepted(facts)
    return {row.id for row in facts.rows if row.state == "pending"}


def _outdone(facts: Facts) -> set[ContributionId]:
    """Of a run that goes on: those whose rows have a later contribution, accepted after the broker's log was read, so
    that a line about their rejection may have come after it, too.
    """
    rows = {(row.id.learner, row.id.fragment): row.id for row in facts.rows or ()} if facts.is_going_on else {}
    return {
        name
        for name in _newest_accepted(facts)
        if (found := rows.get((name.learner, name.fragment))) is not None
        and (found.incarnation != name.incarnation or found.number > name.number)
    }


def _rows(facts: Facts, books: Books) -> Finding:
    promise = "rows agree with recipes"
    if facts.rows is None:
        return _unknown(promise, facts, "rows")
    faults = []
    for row in facts.rows:
        found = books.made_into.get(row.id)
        if row.state == "merged" and found != row.settled_in:
            faults.append(f"the row says {row.id} is in version {row.settled_in}, the recipes say {found}")
        elif row.state != "merged" and found is not None:
            faults.append(f"the row says {row.id} is {row.state}, and it is in version {found}")
    return _finding(promise, faults, f"{len(facts.rows)} rows")


def _relayed(facts: Facts, books: Books) -> Finding:
    """A relay lets go of what the broker has accepted, so there it must be; a row never goes back to an older one."""
    promise = "what relays handed over is at the broker"
    if facts.relayed is None:
        return _unknown(promise, facts, "relays")
    known = {*books.made_into, *facts.rejected, *(facts.accepted or ())}
    newest = {(row.id.learner, row.id.fragment): row.id for row in facts.rows or ()}
    taken = {one.id for one in facts.relayed}
    handed_over = {one.id: one.relay for one in facts.relayed if one.answer}
    faults = []
    for one in facts.relayed:
        if one.answer != ACCEPTED or one.id in known:
            continue
        if facts.rows is None:
            return _unknown(promise, facts, "rows")
        row = newest.get((one.id.learner, one.id.fragment))
        if row is None or (row.incarnation == one.id.incarnation and row.number < one.id.number):
            faults.append(f"{one.relay} handed {one.id} over, and the broker does not have it")
    counts = Counter(handed_over.values())
    text = ", ".join(f"{counts[relay]} by {relay}" for relay in sorted(counts)) or "none yet"
    num_left = len(taken - handed_over.keys() - known)
    return _finding(promise, faults, text + (f"; {num_left} did not get there by a relay" if num_left else ""))


def _tokens(facts: Facts, books: Books) -> Finding:
    faults = list(books.token_faults)
    heads = [book.tokens_total for _, book in sorted(books.fragments.items()) if book.num_versions]
    averaged = heads[: facts.num_averaged or len(heads)]
    merged = sum(averaged) / len(averaged) if averaged else 0.0
    if facts.tokens_merged is not None and facts.tokens_merged > merged + 1:
        faults.append(f"the summary counts {facts.tokens_merged:.0f} merged tokens, the versions {merged:.0f}")
    at_end = "whether the summary counts as many tokens" if facts.is_going_on else ""
    text = f"{merged:,.0f} tokens, mean over fragments"
    return _finding("tokens merged are the sum over the recipes", faults, text, at_end)


# ---------------------------------------------------------------------------------------------------------- the others


def _learners(facts: Facts, books: Books) -> Finding:
    """What a contribution is based on was held by its learner, so the recipes alone tell much; logs tell the rest."""
    promise = "no learner applies an older version after a newer one"
    if not books.num_bases and not facts.held:
        return _unknown(promise, facts, "versions of learners")
    learners = books.learners | {one.learner for one in facts.held}
    text = f"bases of {books.num_bases} contributions and {len(facts.held)} log entries of {len(learners)} learners"
    return _finding(promise, [*books.base_faults, *_held_faults(facts)], text)


def _held_faults(facts: Facts) -> Iterable[str]:
    """Within a start versions only grow. A learner has joined when it holds the heads of that moment, which are as new
    as anything that it held in earlier starts.
    """
    here, before = dict[tuple[str, int], tuple[int, int]](), dict[tuple[str, int], int]()
    for one in facts.held:
        key = (one.learner, one.fragment)
        start, newest = here.get(key, (one.start, 0))
        if start != one.start:
            before[key] = max(before.get(key, 0), newest)
            newest = 0
        has_to_be_newest = not one.is_joining and not facts.is_deterministic
        least = max(newest, before.get(key, 0)) if has_to_be_newest else newest
        if one.version < least:
            yield f"{one.learner}: fragment {one.fragment}: version {one.version} after {least}"
        here[key] = one.start, max(newest, one.version)


def _restarts(facts: Facts) -> Finding:
    promise = "restarts are counted"
    if facts.starts is None or not facts.num_up_starts:
        return _unknown(promise, facts, "the log of `isles up`")
    faults = []
    for child in sorted(facts.starts):
        logged = facts.starts[child] - min(facts.num_up_starts, facts.starts[child])
        counted = facts.restarts_counted.get(child, 0)
        is_right = counted == logged or (counted < logged and not facts.has_ended_in_order) or facts.num_up_starts > 1
        if not is_right:
            faults.append(f"{child} was started again {logged} times, and {counted} were counted")
    num = sum(facts.restarts_counted.values())
    at_end = "whether all restarts were counted, which is written down now and then" if facts.is_going_on else ""
    return _finding(promise, faults, "1 restart" if num == 1 else f"{num} restarts", at_end)


def _replay(facts: Facts) -> Finding:
    promise = "the tape replays bit by bit"
    if facts.replayed is None:
        return _unknown(promise, facts, "the tape")
    names = [digest[:12] for digest in facts.damaged_on_purpose]
    faults, losses = [], []
    for one in facts.replayed:
        damaged = next((name for name in names if name in one.difference), "")
        if one.is_outrun:
            losses.append(f"fragment {one.fragment} only up to {one.last}: {one.difference}")
        elif damaged:
            losses.append(f"fragment {one.fragment} only up to {one.last}, as blob {damaged} was damaged on purpose")
        elif one.difference:
            faults.append(f"fragment {one.fragment}: {one.difference}")
    num_versions = sum(max(0, one.last - one.first + 1) for one in facts.replayed)
    return _finding(promise, faults, "; ".join([f"{num_versions} versions recomputed", *losses]))


def _in_order(numbers: Iterable[int]) -> str:
    distinct = sorted(set(numbers))
    return ", ".join(map(str, distinct[:8])) or "none"
