"""What the workers of a round amount to, and how their inner rate compares with one machine's. Pure."""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple, Self

from isles.outer.weights import median_of_known
from isles.proto.messages import LearnerInfo
from isles.proto.rules.automatic import effective_learners

LOW_RATE_FACTOR: Final = 20.0
"""An inner rate this many times below the limit of step scaling counts as low on purpose. Nearer to the limit, the
learners correct a long outer step, and need it to keep up with one machine.
"""


class Fleet(NamedTuple):
    effective_learners: float
    scale_max: float
    """The largest factor that step scaling allows at the run's inner rate. 0 until a learner has reported it."""

    @classmethod
    def of(cls, learners: Iterable[LearnerInfo], contributors: Collection[str]) -> Self:
        """Count those that train, as the broker does for step scaling, and those that have left work in the round."""
        training = [one for one in learners if (one.is_live and one.steps) or one.learner in contributors]
        count = effective_learners([one.tokens_per_second for one in training])
        return cls(count, median_of_known(one.scale_max for one in training))

    @property
    def step_scale(self) -> float:
        """The factor by which the learners multiply their rate."""
        return max(1.0, min(self.effective_learners, self.scale_max))

    @property
    def matching_gain(self) -> float:
        """The gain at which the mean delta moves the weights as far as one machine would on the same tokens."""
        return self.effective_learners / self.step_scale

    @property
    def has_low_rate(self) -> bool:
        """Whether the rate is low on purpose, and step scaling takes the mean at least half as far as one machine."""
        return self.scale_max >= LOW_RATE_FACTOR and self.matching_gain <= 2
