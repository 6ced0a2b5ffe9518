"""Find the rows of one question or conversation. A change to these rules needs a new `data_version`.

Each row has the keys of its prefixes, from its first question to the whole row. Its group is the first prefix that few
rows share, so a common greeting or worked example does not make all chats one group.
"""

from typing import Final

import numpy as np
from numpy.typing import NDArray

from isles.workers.trainer.data.row_keys import Keys
from isles.workers.trainer.data.storage.store import HELD_OUT_MAX, HELD_OUT_SHARE

DISTINCT_MIN: Final = 5
"""With fewer different rows or groups, one is too much of the data to hold out."""
GROUP_SHARE_MAX: Final = 2 * HELD_OUT_SHARE
TASK_SHARE: Final = 0.01
"""A prompt that begins more of the conversations than this is a task, which the model must be trained on."""
SMALL_GROUP_ROWS: Final = 20
"""A group up to this size may exceed both shares, so that a file of a few questions is still split between them."""


class Groups:
    """The groups of one file of examples.

    Args:
        row_keys: The key of each row, which only its copies share.
        rows: The row of each prefix, in ascending order. A row without prefixes is grouped with its copies.
        prefixes: The keys of the prefixes.
        divides_tasks: Whether to apply `TASK_SHARE`.

    Attributes:
        keys: The key of each row's group.
        sizes: The number of different rows in that group.
        conversations: The same, but a conversation that has a row for each turn counts once.
        sample_keys: Tell the rows of a group apart, whatever their class or the common system prompt.
        questions: The key of all that precedes each row's last answer, or 0.
    """

    def __init__(self, row_keys: Keys, rows: NDArray[np.intp], prefixes: Keys, *, divides_tasks: bool) -> None:
        self._rows, self._prefixes = rows, prefixes
        is_original = np.zeros(len(row_keys), bool)
        originals = np.unique(row_keys, return_index=True)[1]
        is_original[originals] = True
        is_last = np.diff(rows, append=-1) != 0
        is_question = np.roll(is_last, -1) & ~is_last
        self.questions = np.zeros_like(row_keys)
        self.questions[rows[is_question]] = prefixes[is_question]

        # If a longer row goes on after a question, one answer to that question is an earlier turn of that row.
        continued = np.intersect1d(self.questions[originals], prefixes[~is_last & ~is_question], return_indices=True)[1]
        is_ending = is_original.copy()
        is_ending[originals[continued]] = False

        total = len(originals)
        limit = min(HELD_OUT_MAX, max(1, total * GROUP_SHARE_MAX, min(SMALL_GROUP_ROWS, total / DISTINCT_MIN)))
        is_small = _counts(prefixes, is_original[rows]) <= limit
        if divides_tasks:
            is_small &= _counts(prefixes, is_ending[rows]) <= max(SMALL_GROUP_ROWS, int(is_ending.sum()) * TASK_SHARE)
        usable = np.flatnonzero(is_last | is_small)
        grouped, firsts = np.unique(rows[usable], return_index=True)
        self.keys = row_keys.copy()
        self.keys[grouped] = prefixes[usable[firsts]]
        self.sizes = _counts(self.keys, is_original)
        self.conversations = _counts(self.keys, is_ending)
        self.sample_keys = self.keys.copy()
        self.sample_keys[grouped] += prefixes[is_last]

    def prefixes_of(self, is_chosen: NDArray[np.bool_]) -> Keys:
        return self._prefixes[is_chosen[self._rows]]


def _counts(keys: Keys, is_counted: NDArray[np.bool_]) -> NDArray[np.intp]:
    """Return for each key how many of the counted ones equal it."""
    inverse = np.unique(keys, return_inverse=True)[1]
    return np.bincount(inverse[is_counted], minlength=len(keys))[inverse]
