"""Choose a classifier's validation rows by class, and name the classes that a split lacks.

The rows decide what a stored run validates on, so changing the rules needs a new `data_version`.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from isles.proto.errors import shown
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.row_keys import Keys
from isles.workers.trainer.data.storage.cache import cached
from isles.workers.trainer.data.storage.store import Examples, held_out_size, hold_out

CLASS_ROWS_MIN: Final = 5
"""A smaller class would lose more than a fifth of its rows, so it gives one only if the others have too few to give."""

Classes = NDArray[np.int32]
"""The index of each row's class."""


def stored_classes(path: Path, digest: str, labels: Sequence[str], label_of: Callable[[bytes], str]) -> Classes:
    """Return the classes of the examples at `path`. They are cached, since finding them reads every example."""

    def build(folder: Path) -> dict[str, Any]:
        indices = {label: index for index, label in enumerate(labels)}
        np.fromiter(map(indices.__getitem__, Examples(path, label_of)), "<i4").tofile(folder / "classes")
        return {"split": path.name}

    folder, _ = cached(["row classes", digest, path.name], build)
    return np.frombuffer((folder / "classes").read_bytes(), "<i4").astype(np.int32)


def by_rarity(classes: Classes, keys: Keys) -> Classes:
    """Renumber the classes from the smallest to the largest. Their rows' keys break ties, so their names do not."""
    counts = np.bincount(classes)
    sums = np.zeros(len(counts), np.uint64)
    np.add.at(sums, classes, keys)
    return np.argsort(np.lexsort((sums, counts))).astype(np.int32)[classes]


def hold_out_by_class(classes: Classes, total: int = 0, *, is_ranked: bool = False) -> list[int]:
    """Choose validation rows in proportion to the classes, and at least one of each class that has enough.

    Small classes give one row each until `total`, by default the usual share, is reached. If the rows are ranked, the
    first are chosen; otherwise they are spread evenly.
    """
    counts = np.bincount(classes)
    if counts.max() < 2:  # there must be some row to validate on
        return [0 if is_ranked else int(classes.argmin())] if len(classes) > 1 else []
    sizes, total = np.where(counts < CLASS_ROWS_MIN, 0, counts), total or held_out_size(len(classes))
    quotas = _shares(sizes, max(1, round(total * sizes.sum() / len(classes)))) if sizes.any() else sizes
    small = np.flatnonzero((counts >= 2) & (counts < CLASS_ROWS_MIN))
    members = np.split(np.argsort(classes, kind="stable"), np.cumsum(counts)[:-1])
    if is_ranked:
        small = small[np.argsort([members[index][0] for index in small])]

    def pick(rows: NDArray[np.intp], count: int) -> NDArray[np.intp]:
        return rows[:count] if is_ranked else rows[hold_out(len(rows), count)]

    if (num_lacking := min(len(small), total - int(quotas.sum()))) > 0:
        quotas[pick(small, num_lacking)] = 1
    chosen = (pick(rows, int(quota)) for rows, quota in zip(members, quotas, strict=True) if quota)
    return sorted(np.concatenate(list(chosen)).tolist())


def _shares(sizes: NDArray[np.int64], total: int) -> NDArray[np.int64]:
    """Divide `total` in proportion to `sizes`, with at least one for each that is not zero."""
    quotas: NDArray[np.int64] = np.maximum(sizes * total // sizes.sum(), sizes > 0)
    shortfalls = sizes * total - quotas * sizes.sum()
    quotas[np.argsort(-shortfalls, kind="stable")[: max(0, total - quotas.sum())]] += 1
    return quotas


def covering(sample: Sequence[int], classes: Classes) -> list[int]:
    """Give a sample of rows one of each class that it lacks, in place of rows of its largest classes."""
    rows = np.array(sample)
    counts = np.bincount(classes[rows], minlength=classes.max() + 1)
    for index, first_row in zip(*np.unique(classes, return_index=True), strict=True):
        if not counts[index] and counts[largest := counts.argmax()] > 1:
            rows[np.flatnonzero(classes[rows] == largest)[-1]] = first_row
            counts[[largest, index]] += -1, 1
    return sorted(rows.tolist())


def missing_classes(labels: Sequence[str], train: Classes, validation: Classes, *, is_held_out: bool) -> list[str]:
    """Return warnings that name the classes without training rows, and those without validation rows."""
    notes, trained, validated = Notes(), set(np.unique(train).tolist()), set(np.unique(validation).tolist())
    remedy = f"Give each at least {CLASS_ROWS_MIN} rows, or pass --eval-data." if is_held_out else "Add rows of each."
    remedy = f"Accuracy leaves such a class out, and macro F1 counts it as 0. {remedy}"
    for index, label in enumerate(labels):
        if index not in trained:
            notes.add("Cannot learn", "label", "no training rows", shown(label))
        elif index not in validated:
            notes.add("Cannot validate", "label", "no validation rows", shown(label), remedy)
    return list(notes.sentences())
