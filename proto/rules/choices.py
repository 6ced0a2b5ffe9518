"""Reduce a merge record to what workers follow. Pure."""

import math

from isles.proto.messages import MergeRecord, SyncChoices
from isles.proto.rules.automatic import effective_learners


def choices_of(recipe: MergeRecord | None) -> SyncChoices:
    """Return the choices that were made with a version. Version 0 and a restored one have no record."""
    if recipe is None:
        return SyncChoices()
    return SyncChoices(
        interval_steps=recipe.interval_steps,
        interval_limit=recipe.interval_limit,
        codec=recipe.codec,
        merge_rule=recipe.merge_rule,
        decay_lengthening=decay_lengthening(recipe),
    )


def decay_lengthening(recipe: MergeRecord) -> float:
    """Return about how many times an automatic outer step applies the weight decay that a delta does not report.

    `rda` lengthens the mean of M unrelated deltas by sqrt(M). Real ones agree a little, but whitening then adds to the
    decay. A plain mean counts as 1, since it does not keep a reported decay apart either.
    """
    if recipe.merge_rule == "mean" or recipe.learning_rate is None or recipe.momentum is None:
        return 1.0
    num_learners = effective_learners([one.weight for one in recipe.ingredients if one.weight])
    return max(1.0, recipe.learning_rate / (1 - recipe.momentum) * math.sqrt(num_learners))
