"""The learner, its framework integrations and the built-in trainer.

- `learner` is the algorithm: it connects any training loop to a run. Start at `learner/learner.py`.
- `integrations` drive a learner from transformers, Lightning and torchtitan.
- `trainer` is the built-in training loop that `isles worker` runs. Start at `trainer/training/worker.py`.

The first two never import the trainer. The integrations and the trainer both draw their examples with `sampling`.
"""

from isles.proto.runtime.platforms import require_posix

require_posix()
