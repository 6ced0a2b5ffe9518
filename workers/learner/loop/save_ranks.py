"""Decide whether one worker's save may replace another's file. Pure."""

import math
from typing import Final

from pydantic import BaseModel

STEPS_SHARE_MIN: Final = 0.5
"""With the same weights, a worker with less than this share of another's steps has the worse optimizer and average."""


class SaveRank(BaseModel):
    """The state of a worker when it writes a file. Lower scores are better."""

    worker: str
    num_steps: int = 0
    scores: dict[str, float] = {}
    """Those for which `is_best` has been true since the last step, the latest last."""
    own_scores: dict[str, float] = {}
    """The last of each metric for which it has been true in this process."""
    end: str = ""
    """Once the worker's training is over: the run's budget and rollbacks, which change when the run goes on."""
    is_starting: bool = False
    """Whether this process has yet to take a step."""
    is_final: bool = False
    """Whether the worker has received the run's final weights."""
    is_restored: bool = False
    """Whether the script has loaded weights since the last step."""

    @property
    def is_plain(self) -> bool:
        """Whether this is a save during training that has no score. Any other may replace it."""
        return not (self.scores or self.end)

    def has_better_score(self, other: SaveRank) -> bool:
        """Return whether both have saved after `is_best`, and this one with the better score."""
        common = [metric for metric in other.scores if metric in self.scores]
        return bool(common) and self.scores[common[-1]] < other.scores[common[-1]]

    def outranks(self, new: SaveRank) -> bool:
        """Return whether a file of this rank stays when a worker saves to it.

        All workers run one script. So at the end, a file gets from each the same final weights, or else the best that
        it has copied or loaded. In both cases, the worker with the best score may write it.
        """
        if self.worker == new.worker or new.has_better_score(self):
            return False
        if self.has_better_score(new):
            return True
        if new.is_plain:
            return new.is_starting and bool(self.scores)  # a script may save its initial weights as the first best
        if not new.end or self.end != new.end:
            return False
        if self.is_restored != new.is_restored:  # only a worker whose own patience has ended may have restored
            return self.is_restored
        if not (self.is_restored or (self.is_final and new.is_final)):
            return False
        for metric in sorted(self.own_scores.keys() | new.own_scores.keys()):
            if (own := self.own_scores.get(metric, math.inf)) != (other := new.own_scores.get(metric, math.inf)):
                return own < other
        return new.num_steps < STEPS_SHARE_MIN * self.num_steps
