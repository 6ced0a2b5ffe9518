"""Construction and validation of merge records, which hold the inputs and settings of a version. No I/O."""

from collections.abc import Sequence
from itertools import compress, pairwise
from typing import Final

from isles.outer.rounds.fleet import Fleet
from isles.outer.rounds.site_weights import weigh_sites
from isles.outer.screening.outliers import OutlierDecision
from isles.outer.weights import (
    age_discount,
    by_name,
    fraction,
    mean_discount,
    normalise_weights,
    num_live_or_merged,
    remaining_fraction,
    staleness_discount,
    token_weight,
)
from isles.proto.messages import Averages, Contribution, LearnerInfo, MergeInput, MergeRecord
from isles.proto.rules.automatic import CODECS, WHITENED
from isles.proto.rules.round_plan import counts_tokens_equally
from isles.proto.run.features import AUTO_CODEC, AUTO_OUTER_STEP, PRIVATE_SITES
from isles.proto.run.ids import Name, Version
from isles.proto.run.record import Features, SyncSettings

ACCEPT_ALL: Final = OutlierDecision()
SCALE_MAX: Final = 1000.0
"""Keeps a delta whose weight was cut to almost nothing from counting in full."""
ROOM_MIN: Final = 0.2
"""Work that stragglers may add at any learning rate, as a fraction of the others' work."""


def make_merge_record(
    contributions: Sequence[Contribution],
    learners: Sequence[LearnerInfo],
    sync: SyncSettings,
    *,
    head_version: Version,
    learning_rate: float | None,
    is_buffers: bool = False,
    features: Features = (),
    averages: Averages,
    grace_seconds: float,
    waited_seconds: float,
    decision: OutlierDecision = ACCEPT_ALL,
) -> MergeRecord:
    """Build the merge record of version `head_version` + 1 from one or more contributions of distinct learners.

    Inputs are sorted by ID because float32 sums depend on order. A `learning_rate` of None selects the configured
    constant. `decision` supplies the limits, the clip factors and the next round's screening statistics.

    In a run with private data, the sites' weights replace the token weights and their cap. Beside stragglers,
    the other learners take the step that they would take alone, and the stragglers' deltas are added to it.

    Buffers always scale the step by the fraction of learners in the round. With full steps, the last or stalest
    learner would replace the statistics of all others.
    """
    contributors = {contribution.id.learner for contribution in contributions}
    # A straggler must not shorten the step of every round that it misses.
    learners = [info for info in learners if not info.is_straggler or info.learner in contributors]
    known = by_name(learners)
    merged = sorted(contributions, key=lambda contribution: contribution.id)
    sites = weigh_sites(merged, learners, is_bounded=sync.bounded_influence) if PRIVATE_SITES in features else None
    if sites is None:
        by_tokens = counts_tokens_equally(sync, features)
        weights = [decision.capped(one.id, token_weight(one, known.get(one.id.learner), by_tokens)) for one in merged]
    else:
        weights = [sites.weights[contribution.id.learner] for contribution in merged]
    behind = [head_version - contribution.base_version for contribution in merged]
    discounts = [staleness_discount(versions, sync.staleness_exponent) for versions in behind]
    num_learners = num_live_or_merged(contributions, learners)
    if is_buffers:
        discounts = [
            one * remaining_fraction(versions, num_learners) for one, versions in zip(discounts, behind, strict=True)
        ]
    elif sync.has_fractional_steps:
        ages = [head_version - contribution.first_version for contribution in merged]
        discounts = [one * age_discount(versions, num_learners) for one, versions in zip(discounts, ages, strict=True)]
    ingredients = tuple(
        _merge_input(
            contribution,
            weight * discount,
            clip=decision.clips.get(contribution.id, 1.0),
            scale=1.0 if sites is None or is_buffers else sites.scales[contribution.id.learner],
            tokens=min(contribution.tokens, decision.tokens_max),
        )
        for contribution, weight, discount in zip(merged, weights, discounts, strict=True)
    )
    stragglers = {info.learner for info in learners if info.is_straggler}
    is_member = [one.id.learner not in stragglers for one in merged]
    if stragglers and not is_buffers and any(one.weight for one in compress(ingredients, is_member)):
        learners = [info for info in learners if not info.is_straggler]
        ingredients = _add_stragglers(ingredients, is_member, discounts, learners)
        contributions = list(compress(merged, is_member))
        weights, discounts = list(compress(weights, is_member)), list(compress(discounts, is_member))
    if sites is not None:
        part = sites.fraction
    elif is_buffers:
        part = len(contributions) / num_learners
    else:
        part = fraction(contributions, learners, rate_factor=decision.rate_factor, speeds=decision.speeds)
    part *= mean_discount(weights, discounts)
    return MergeRecord(
        ingredients=ingredients,
        fraction=min(part if sync.has_fractional_steps or is_buffers else 1.0, decision.fraction_max),
        merge_rule=sync.merge_rule,
        settings_digest=sync.digest,
        learning_rate=learning_rate,
        averages=averages,
        grace_seconds=grace_seconds,
        waited_seconds=waited_seconds,
        conduct=decision.conduct,
        features=features,
        is_by_sites=sites is not None,
    )


def _add_stragglers(
    inputs: Sequence[MergeInput], is_member: Sequence[bool], discounts: Sequence[float], members: Sequence[LearnerInfo]
) -> tuple[MergeInput, ...]:
    """Scale the inputs, so that their mean is the members' mean plus a part of each straggler's delta.

    Step scaling has lengthened all steps M times, so a part of 1 / M counts in full. Added work acts like a higher
    rate, and gets the room below step scaling's limit, or ROOM_MIN. No part is less than in the mean of all.

    Under `rda`, the parts set only the length. The weights set the direction.
    """
    count, scale_max = Fleet.of(members, {one.id.learner for one in inputs})
    room = max(ROOM_MIN, scale_max / count - 1)
    tokens = sum(one.tokens for one in compress(inputs, is_member))
    added = min(1.0, room * tokens / max(1, sum(one.tokens for one in inputs) - tokens)) / count
    shares = normalise_weights([one.weight for one in inputs])
    of_members = normalise_weights([one.weight * member for one, member in zip(inputs, is_member, strict=True)])
    parts = [
        own if member else max(share, added * discount)
        for member, own, share, discount in zip(is_member, of_members, shares, discounts, strict=True)
    ]
    scales = [min(part / share, SCALE_MAX) if share else 1.0 for part, share in zip(parts, shares, strict=True)]
    return tuple(one.changed(scale=scale) for one, scale in zip(inputs, scales, strict=True))


def _merge_input(contribution: Contribution, weight: float, *, clip: float, scale: float, tokens: int) -> MergeInput:
    if clip < 1:  # only the smaller factor applies, so a fast site whose scale is enough does not count as clipped
        clip, scale = (1.0, scale) if scale <= clip else (clip, 1.0)
    return MergeInput(
        id=contribution.id,
        digest=contribution.blob.digest,
        base_version=contribution.base_version,
        tokens=tokens,
        steps=contribution.steps,
        weight=weight,
        clip=clip,
        scale=scale,
        size_bytes=contribution.blob.size_bytes,
    )


def clipped(recipe: MergeRecord) -> list[tuple[Name, float]]:
    """Return the learner and clip factor of each clipped input."""
    return [(one.id.learner, one.clip) for one in recipe.ingredients if one.clip < 1]


def merge_record_error(recipe: MergeRecord, sync: SyncSettings) -> str | None:
    """Return an error message if the merge record is invalid under `sync`, otherwise None."""
    ids = [merge_input.id for merge_input in recipe.ingredients]
    if not ids:
        return "the merge record has no inputs"
    if any(first >= second for first, second in pairwise(ids)):
        return "the inputs of the merge record are not in strictly increasing ID order"
    chosen = ("mean", "rda", WHITENED) if AUTO_OUTER_STEP in recipe.features else ()
    if recipe.merge_rule not in (sync.merge_rule, *chosen):
        return f"the merge record uses rule {recipe.merge_rule!r}, but the run uses {sync.merge_rule!r}"
    if recipe.settings_digest != sync.digest:
        return f"the merge record was computed under other settings (digest {recipe.settings_digest[:12]})"
    if recipe.codec and (AUTO_CODEC not in recipe.features or recipe.codec not in CODECS):
        return f"the merge record uses the codec {recipe.codec!r}, which this run cannot choose"
    if recipe.fraction == 0:
        return "the merge record is invalid: its step fraction is 0"
    return None
