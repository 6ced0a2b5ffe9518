"""A simulated run with private data, in which each learner is a site."""

from collections.abc import Sequence
from typing import Any

from benchmarks.convergence.simulator import Learner, Simulator
from isles.proto.messages import LearnerInfo


class WeightedSimulator(Simulator):
    """Weighs the learners by `sizes`, by default equally. The run needs the feature `private-sites`."""

    def __init__(self, *arguments: Any, sizes: Sequence[float] = (), **options: Any) -> None:
        self.sizes = sizes or [1.0] * options["num_learners"]
        super().__init__(*arguments, **options)

    def info_of(self, learner: Learner) -> LearnerInfo:
        return super().info_of(learner).changed(site=learner.name, site_weight=float(self.sizes[learner.member]))
