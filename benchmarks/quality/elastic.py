"""Simulated runs whose learners join in mid-run, and are killed without warning."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from benchmarks.convergence.simulator import Learner, Simulator

NUM_LIVES: Final = 4
GAP_STEPS: Final = 30
"""Time until a killed learner's replacement starts."""
AWAY: Final = (0.55, 0.6)
"""The part of the tokens that the first learner trains alone in a restart."""


@dataclass(frozen=True)
class Window:
    """While the fraction of the tokens that is done lies in [start, end), the run has `num_learners`."""

    start: float
    end: float
    num_learners: int

    def members(self, progress: float, num_permanent: int) -> Sequence[int]:
        """Return the learners that train. The permanent ones span the range of step times, as they do on their own."""
        if self.start <= progress < self.end:
            return range(self.num_learners)
        return [number * (self.num_learners - 1) // max(1, num_permanent - 1) for number in range(num_permanent)]


class ElasticSimulator(Simulator):
    """Trains the tokens of `num_learners` x `num_steps`. A joiner starts from the head version with a new optimizer."""

    def __init__(self, *arguments: Any, window: Window, num_learners: int, num_steps: int, **options: Any) -> None:
        each, rest = divmod(num_learners * num_steps, window.num_learners)
        if rest:
            raise ValueError(f"{num_learners} x {num_steps} steps must be a multiple of {window.num_learners}")
        super().__init__(*arguments, num_learners=window.num_learners, num_steps=each, **options)
        permanent = window.members(0.0, num_learners)
        self.extras = [learner for learner in self.learners if learner.member not in permanent]
        self.changes = [(window.start, self.on_return), (window.end, self.on_death)]
        for learner in self.extras:
            self.on_death(0.0, learner)
            learner.is_live = False

    def on_step(self, now: float, learner: Learner, incarnation: int) -> None:
        super().on_step(now, learner, incarnation)
        if self.changes and self.progress >= self.changes[0][0]:
            _, change = self.changes.pop(0)
            for extra in self.extras:
                change(now, extra)


class ReplacingSimulator(Simulator):
    """Kills the learners in turn, at equal distances. Each replacement has a new optimizer."""

    num_kills = 0

    def on_step(self, now: float, learner: Learner, incarnation: int) -> None:
        super().on_step(now, learner, incarnation)
        victim = self.learners[self.num_kills % len(self.learners)]
        if victim.is_up and (self.num_kills + 1) / (NUM_LIVES * len(self.learners)) <= self.progress < 1:
            self.num_kills += 1
            self.on_death(now, victim)
            self.at(now + GAP_STEPS, self.on_return, victim)


class RestartingSimulator(Simulator):
    """Kills all learners but the first, and later starts them again with new optimizers."""

    num_changes = 0

    def on_step(self, now: float, learner: Learner, incarnation: int) -> None:
        super().on_step(now, learner, incarnation)
        if self.num_changes < len(AWAY) and self.progress >= AWAY[self.num_changes]:
            change = (self.on_death, self.on_return)[self.num_changes]
            self.num_changes += 1
            for other in self.learners[1:]:
                change(now, other)
