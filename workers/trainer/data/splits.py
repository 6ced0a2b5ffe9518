"""Divide prepared sources into training and validation examples, and measure how much the two have in common.

The rules decide what a stored run validates on, so changing them needs a new `data_version`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from isles.workers.trainer.data.classes import Classes, by_rarity, hold_out_by_class
from isles.workers.trainer.data.groups import DISTINCT_MIN, TASK_SHARE, Groups
from isles.workers.trainer.data.row_keys import Keys, key_of_bytes, ranked
from isles.workers.trainer.data.storage.cache import cached
from isles.workers.trainer.data.storage.store import (
    HELD_OUT_SHARE,
    ExampleWriter,
    document_starts,
    held_out_size,
    hold_out,
    record_starts,
    stored_bytes,
    stored_keys,
    stored_prefixes,
)
from isles.workers.trainer.data.text import TOKEN_TYPE
from isles.workers.trainer.data.versions import DataRules

REPEATED_SHARE: Final = 0.1
"""A smaller overlap of training and validation examples is usual in data with duplicates."""
DOCUMENT_SHARE_MAX: Final = 0.25
"""A larger document would be missed too much in training, so its source is split by windows."""
SHORTEST: Final = 2 * TOKEN_TYPE.itemsize
"""Bytes of the shortest example: a lone token has no target."""
LARGE_GROUP_MIN: Final = 50
"""A prompt with so many answers may be a task, even if it is a small share of the data."""
LONG_REPLY_TOKENS: Final = 24
"""A shorter reply may be a label or a stock phrase, which rightly repeats."""


@dataclass(frozen=True)
class StoredSource:
    """The cache entry of one source."""

    folder: Path
    has_validation: bool
    classes: Classes | None
    """Those of the training rows, for a classifier."""
    window: int
    """The tokens of a window, if all examples are packed documents; otherwise 0."""


class Split(NamedTuple):
    """Where the examples of one source are."""

    train: Path
    validation: Path | None
    """Set if the validation examples were supplied or packed apart."""
    held_out: list[int]
    """The rows of `train` that are validation examples, or copies of supplied ones."""
    repeated_share: float
    """The share of its validation data that any source trains on."""
    keys: Keys | None
    """The key of each validation example, from data version 7 on."""
    related_share: float
    """The share of its validation rows whose question any source trains on, from data version 8 on."""
    reply_share: float
    """The same for the rows whose last reply is long, and is also that of a training row."""
    large_groups: list[tuple[int, int]]
    """The held-out groups that may be whole tasks, largest first: one row of `train`, and the number of rows."""


def split_stored(sources: Sequence[StoredSource], data_version: int) -> list[Split]:
    """Split the sources of one run. The result is cached, since finding it reads every example."""
    key = ["splits with large groups", data_version, [source.folder.name for source in sources]]
    folder, metadata = cached(key, partial(_build, sources, DataRules(data_version)))
    splits = []
    for number, source in enumerate(sources):
        train, validation = _packed_paths(folder, number)
        if not (is_apart := train.with_suffix(".data").exists()):
            train, validation = source.folder / "train", source.folder / "validation"
        supplied = validation if is_apart or source.has_validation else None
        keys = stored_keys(folder / f"sample-{number}") if DataRules(data_version).splits_by_content else None
        found = {name: values[number] for name, values in metadata["splits"].items()}
        splits.append(Split(train, supplied, keys=keys, **found))
    return splits


def _packed_paths(folder: Path, number: int) -> tuple[Path, Path]:
    return folder / f"train-{number}", folder / f"validation-{number}"


class _Items:
    """The records or documents of one file of examples.

    Attributes:
        bounds: The offset of each item in `data`, and the end of the last.
        keys: A digest of each item as it is stored.
        row_keys: With `by_content` the key of its row, if it has one, and else that digest.
        has_rows: Whether each item has such a key.
        groups: What stays on one side: copies and, with `by_group`, the rows of one question or conversation.
        validated: The share of each item that is validation data.
    """

    def __init__(
        self,
        path: Path,
        *,
        are_documents: bool = False,
        by_content: bool = False,
        by_group: bool = False,
        divides_tasks: bool = False,
    ) -> None:
        self.data, offsets = stored_bytes(path)
        self.bounds = np.append(document_starts(path), offsets[-1]) if are_documents else offsets[record_starts(path)]
        view = self.data.data
        digests = (key_of_bytes(view[start:end]) for start, end in pairwise(self.bounds))
        self.keys = np.fromiter(digests, np.uint64, len(self.bounds) - 1)
        own = np.zeros_like(self.keys)
        if by_content:
            _, items, starts = np.intersect1d(self.bounds, document_starts(path), return_indices=True)
            own[items] = stored_keys(path)[starts]
        self.row_keys, self.has_rows = np.where(own, own, self.keys), bool(own.all())
        rows, prefixes = stored_prefixes(path) if by_group else (np.empty(0, np.int64), own[:0])
        self.groups = Groups(
            self.row_keys, np.searchsorted(self.bounds, offsets[rows]), prefixes, divides_tasks=divides_tasks
        )
        self.validated = np.full(len(self.keys), float(path.name == "validation"))

    def validate_like(self, other: _Items) -> None:
        """Take over the validation data of other items in the same file."""
        totals = np.append(0, np.cumsum(other.validated * np.diff(other.bounds)))
        self.validated = np.diff(np.interp(self.bounds, other.bounds, totals)) / np.diff(self.bounds)


def _build(sources: Sequence[StoredSource], rules: DataRules, folder: Path) -> dict[str, Any]:
    def read(source: StoredSource, *, are_documents: bool) -> list[_Items]:
        names = ["train", "validation"] if source.has_validation else ["train"]
        by_content = rules.splits_by_content and (are_documents or not source.window)
        by_group = rules.keeps_groups_together
        divides_tasks = rules.divides_tasks and source.classes is None  # a reranker's query rightly has many rows
        return [
            _Items(
                source.folder / name,
                are_documents=are_documents,
                by_content=by_content,
                by_group=by_group,
                divides_tasks=divides_tasks,
            )
            for name in names
        ]

    records = [read(source, are_documents=False) for source in sources]
    open_sources = [number for number, source in enumerate(sources) if not source.has_validation]
    _hold_out([(records[n][0], sources[n].classes) for n in open_sources], rules)
    held_out = [records[n][0] for n in open_sources if not sources[n].window]
    for train, *supplied in records if rules.excludes_validation_rows else ():
        for items in held_out if supplied else ():
            train.validated[np.isin(train.row_keys, items.row_keys[items.validated > 0])] = 1
        for items in supplied:
            train.validated[np.isin(train.keys, items.keys) | np.isin(train.row_keys, items.row_keys)] = 1
    shares = _repeated_shares(records, by_size=False)

    # Equal documents are packed into unequal windows, so they are compared too.
    documents = {number: read(source, are_documents=True) for number, source in enumerate(sources) if source.window}
    for number, (train, *_) in documents.items():
        train.validate_like(records[number][0])
    overlaps = dict(zip(documents, _repeated_shares([*documents.values()], by_size=True), strict=True))
    has_copies = rules.keeps_copies_together and any(overlaps.get(n, 0) >= REPEATED_SHARE for n in open_sources)
    if apart := [n for n in open_sources if n in documents and _packs_apart(documents[n][0], has_copies=has_copies)]:
        _hold_out([(documents[number][0], None) for number in apart], rules)
        for number in apart:
            _pack_apart(documents[number][0], sources[number].window, _packed_paths(folder, number))
            records[number][0].validated[:] = shares[number] = 0
        overlaps = dict(zip(documents, _repeated_shares([*documents.values()], by_size=True), strict=True))

    rows = [
        np.flatnonzero(np.repeat(train.validated, np.diff(record_starts(source.folder / "train")))).tolist()
        for source, (train, *_) in zip(sources, records, strict=True)
    ]
    for number, source in enumerate(sources if rules.splits_by_content else ()):
        path = source.folder / ("validation" if source.has_validation else "train")
        keys = np.repeat(records[number][-1].groups.sample_keys, np.diff(record_starts(path)))
        keys = keys[rows[number]] if rows[number] and not source.has_validation else keys
        keys = _Items(_packed_paths(folder, number)[1]).keys if number in apart else keys
        keys.astype("<u8").tofile(folder / f"sample-{number}.keys")
    shares = [max(share, overlaps.get(number, 0)) for number, share in enumerate(shares)]
    is_classifier = sources[0].classes is not None
    found = {
        "held_out": rows,
        "repeated_share": shares,
        "related_share": _related_shares(records),
        "reply_share": [0.0] * len(sources) if is_classifier else _reply_shares(records),
        "large_groups": [_large_groups(train, source) for source, (train, *_) in zip(sources, records, strict=True)],
    }
    return {"splits": found}


def _hold_out(sources: Sequence[tuple[_Items, Classes | None]], rules: DataRules) -> None:
    """Mark validation items. From version 6 on, their groups in every source go with them if others remain."""
    chosen = []
    for items, named_classes in sources:
        keys, classes = items.groups.keys, named_classes
        candidates, can_spare = np.arange(len(keys)), False
        if classes is not None and rules.keeps_groups_together:
            classes = by_rarity(classes, items.groups.sample_keys)
            candidates = np.argsort(classes, kind="stable")  # a group counts for its rarest class
        if rules.keeps_copies_together:
            _, firsts, counts = np.unique(keys[candidates], return_index=True, return_counts=True)
            # A row that fills much of the data would be missed in training, and would be all that is validated.
            distinct = np.sort(candidates[firsts][counts <= max(held_out_size(len(keys)), np.median(counts))])
            can_spare = int(len(distinct) if classes is None else np.bincount(classes[distinct]).max()) >= DISTINCT_MIN
            candidates = distinct if can_spare else candidates
        if rules.splits_by_content:
            candidates = candidates[ranked(keys[candidates], "split")]
        totals = np.cumsum(items.groups.sizes[candidates] if can_spare else np.ones_like(candidates))
        count = 1 + int(np.searchsorted(totals, held_out_size(int(totals[-1]))))
        if classes is not None and rules.stratifies_validation:
            picked = candidates[hold_out_by_class(classes[candidates], count, is_ranked=rules.splits_by_content)]
        elif rules.splits_by_content:
            picked = candidates[: min(count, len(candidates) - 1)]
        else:
            picked = candidates[hold_out(len(candidates)) if len(candidates) > 1 else []]
        items.validated = np.zeros(len(items.keys))
        items.validated[picked] = 1
        if can_spare:
            chosen.append((items, keys[picked]))
    for items, own in chosen:
        is_copy = np.isin(items.groups.keys, np.concatenate([keys for _, keys in chosen]))
        items.validated = (np.isin(items.groups.keys, own) if is_copy.all() else is_copy).astype(float)


def _repeated_shares(sources: Sequence[Sequence[_Items]], *, by_size: bool) -> list[float]:
    """Return the share of each source's validation items of which another copy is trained on."""
    if not sources:
        return []
    trained = np.sort(np.concatenate([items.keys[items.validated < 1] for source in sources for items in source]))
    shares = []
    for *_, items in sources:
        used = np.flatnonzero(items.validated)
        keys, validated = items.keys[used], items.validated[used]
        copies = np.searchsorted(trained, keys, "right") - np.searchsorted(trained, keys) - (validated < 1)
        weights = validated * (np.diff(items.bounds)[used] if by_size else 1)
        shares.append(float(weights[copies > 0].sum() / weights.sum()) if len(used) else 0.0)
    return shares


def _related_shares(sources: Sequence[Sequence[_Items]]) -> list[float]:
    """Return the share of each source's validation items whose question or group is trained on."""
    trained = np.concatenate([train.groups.prefixes_of(train.validated < 1) for train, *_ in sources])
    asked = (np.column_stack([one.groups.questions, one.groups.keys])[one.validated > 0] for *_, one in sources)
    return [float(np.isin(keys, trained).any(axis=1).mean()) if len(keys) else 0.0 for keys in asked]


def _reply_shares(sources: Sequence[Sequence[_Items]]) -> list[float]:
    """Return the share of each source's validation items that end with the long reply of a training item."""
    trained = np.concatenate([_reply_keys(train, train.validated < 1) for train, *_ in sources])
    validated = (_reply_keys(items, items.validated > 0) for *_, items in sources)
    return [float(np.isin(keys, trained[trained > 0]).mean()) if len(keys) else 0.0 for keys in validated]


def _reply_keys(items: _Items, is_chosen: NDArray[np.bool_]) -> Keys:
    """Return a digest of each chosen item's last run of trained tokens, or 0 if that is short or no reply."""
    keys, data = np.zeros_like(items.keys), np.asarray(items.data)
    for item in np.flatnonzero(is_chosen & (items.groups.questions > 0)):
        tokens = data[items.bounds[item] : items.bounds[item + 1]].view(TOKEN_TYPE)
        mask = (tokens >= 0).tobytes().rstrip(b"\0")
        if len(reply := tokens[mask.rfind(0) + 1 : len(mask)]) >= LONG_REPLY_TOKENS:
            keys[item] = key_of_bytes(reply.tobytes())
    return keys[is_chosen]


def _large_groups(items: _Items, source: StoredSource) -> list[tuple[int, int]]:
    """Find the large groups of which nothing is trained. A reranker that has many queries can spare some."""
    if source.has_validation:
        return []
    groups, size_min = items.groups, max(LARGE_GROUP_MIN, 0 if source.classes is None else TASK_SHARE * len(items.keys))
    is_untrained = ~np.isin(groups.keys, groups.keys[items.validated < 1])
    members = np.flatnonzero(is_untrained & (groups.conversations >= size_min))
    _, firsts, sizes = np.unique(groups.keys[members], return_index=True, return_counts=True)
    rows = record_starts(source.folder / "train")[members[firsts]]
    return sorted(zip(rows.tolist(), sizes.tolist(), strict=True), key=lambda group: (-group[1], group[0]))


def _packs_apart(documents: _Items, *, has_copies: bool) -> bool:
    """Return whether to hold out whole documents. They must fill an example, and take about the usual share."""
    sizes, count = np.diff(documents.bounds), len(np.unique(documents.row_keys))
    is_wanted, fills_example = has_copies, sizes.min() >= SHORTEST
    if documents.has_rows:
        is_wanted = sizes.max() <= DOCUMENT_SHARE_MAX * sizes.sum()
        fills_example |= held_out_size(count // 2) > 1  # at least half of them are candidates
    return bool(is_wanted and fills_example and count * HELD_OUT_SHARE >= 1)


def _pack_apart(documents: _Items, window: int, paths: Sequence[Path]) -> None:
    """Write the training documents and the validation documents into windows of their own."""
    size = window * TOKEN_TYPE.itemsize
    for side, path in enumerate(paths):
        with ExampleWriter(path) as writer:
            pending, indices = bytearray(), np.flatnonzero(documents.validated == side)
            if side and documents.has_rows:  # the same rows give the same windows, and copies are no neighbours
                indices = indices[ranked(documents.row_keys[indices], "split")]
            for index in indices:
                pending += documents.data[documents.bounds[index] : documents.bounds[index + 1]].data
                while len(pending) >= size:
                    writer.write([bytes(pending[:size])])
                    del pending[:size]
            writer.write([bytes(pending)] if len(pending) >= SHORTEST else [])
            writer.sync()
