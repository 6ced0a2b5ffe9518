"""The outer Nesterov step and the quantised update that it publishes, all in float32.

Live merges, recovery and replay all compute versions with the merge rules and `finish_version`. Equal inputs give
identical values: on any processor with `fixed-order-sums`, otherwise on the same kind and the same build of NumPy.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Context, Decimal

import numpy as np
import numpy.typing as npt

from isles.outer.merge.buffers import is_absolute, step_share, update_toward
from isles.outer.merge.decay import NO_DECAY, Shares, find_decay, remove_decay, subtract_shares
from isles.outer.merge.rules import CHUNK_VALUES, Accumulator, spans, start_merge
from isles.outer.merge.whitening.adaptive import AdaptBands, Thresholds, limit_lengthening, whiten_adaptively
from isles.outer.merge.whitening.tiles import whiten
from isles.outer.screening.sketch import momentum_sketch
from isles.proto.codec import decode, encode
from isles.proto.codec.buffer_changes import marked
from isles.proto.codec.parallel import vector_digest
from isles.proto.errors import NonFiniteError
from isles.proto.messages import MergeRecord
from isles.proto.rules.automatic import WHITENED
from isles.proto.run.features import (
    ADAPTIVE_WHITENING,
    FIXED_ORDER_SUMS,
    HALF_RESIDUAL,
    WIDE_WHITENING,
)
from isles.proto.run.manifest import TensorSlice, codecs_of
from isles.proto.run.record import SyncSettings

Vector = npt.NDArray[np.float32]


@dataclass(frozen=True)
class FragmentState:
    """The outer optimizer's state for one fragment: three [n] float32 vectors, where None represents zeros."""

    parameters: Vector
    momentum: Vector | None = None
    remainder: Vector | None = None
    """Downlink residual: the quantisation error that published updates have not yet applied."""


@dataclass(frozen=True)
class NewVersion:
    """The state after one outer step and the encoded update for learners."""

    state: FragmentState
    update: bytes
    """Payload in the run's downlink codec. The old parameters plus its decoded values equal the new parameters."""
    parameters_digest: str
    optimizer_digest: str

    def momentum_sketch(self) -> bytes:
        return momentum_sketch(self.state.momentum)


def make_version(
    state: FragmentState,
    deltas: Iterable[Vector],
    recipe: MergeRecord,
    sync: SyncSettings,
    slices: Sequence[TensorSlice],
) -> NewVersion:
    """Compute version v + 1 from the state of version v and the deltas in merge order.

    Deltas are [n] float32 and consumed one at a time. `slices` give the fragment's layout. Raises the errors of
    `finish_version`, and ValueError for a wrong length or number of deltas.
    """
    merge = start_merge(recipe, slices, sync)
    for delta in deltas:
        merge.add(delta)
    gradient, decay = gradient_and_decay(merge, state, recipe, slices)
    return finish_version(state, gradient, recipe, sync, slices, decay=decay)


def gradient_and_decay(
    merge: Accumulator, state: FragmentState, recipe: MergeRecord, slices: Sequence[TensorSlice]
) -> tuple[Vector, Shares]:
    """End a merge. Return the outer gradient, and the weight decay that was taken out of it."""
    merged = merge.result()
    merge.changes.write_targets(state.parameters, merged)
    contained, decay = find_decay(merge, state.parameters, recipe, slices)
    remove_decay(merged, state.parameters, contained, slices)
    return outer_gradient(merged, merge.agreements, state, recipe, slices), decay


def outer_gradient(
    merged: Vector,
    agreements: Mapping[int, float],
    state: FragmentState,
    recipe: MergeRecord,
    slices: Sequence[TensorSlice],
    adapt_bands: AdaptBands | None = None,
) -> Vector:
    """Return the merged delta, whitened or shortened in place if the merge record says so."""
    if ADAPTIVE_WHITENING not in recipe.features:
        if recipe.merge_rule == WHITENED:
            whiten(merged, slices, state.momentum)
    elif recipe.merge_rule == WHITENED:
        whiten_adaptively(
            merged,
            slices,
            state.momentum,
            agreements,
            has_wide_rule=WIDE_WHITENING in recipe.features,
            thresholds=Thresholds(recipe.alignment_min, recipe.cosine_min),
            adapt_bands=adapt_bands,
        )
    elif recipe.merge_rule == "rda" and recipe.learning_rate and recipe.momentum:  # buffers have no momentum
        limit_lengthening(merged, slices, agreements, recipe.learning_rate, recipe.momentum)
    return merged


def finish_version(
    state: FragmentState,
    gradient: Vector,
    recipe: MergeRecord,
    sync: SyncSettings,
    slices: Sequence[TensorSlice],
    spares: Sequence[Vector] = (),
    *,
    update: bytes | None = None,
    decay: Shares = NO_DECAY,
) -> NewVersion:
    """Compute version v + 1 from the state of version v and the outer gradient D.

    The result reuses the memory of `gradient` and of up to two [n] float32 `spares`, because allocating fresh memory
    costs as much as several passes over it.

        buf       <- mu^f buf + f D
        step       = lr f (D + mu buf)
        exact      = parameters + k remainder - step - decay parameters, with k from `residual_share`
        update     = Q(exact - parameters)
        parameters <- parameters + dec(update)
        remainder <- exact - parameters

    lr and mu come from the merge record, falling back to the settings. With f = 1 this is Nesterov momentum as in
    `torch.optim.SGD`. Buffers use no momentum, and their merge records have lr = 1. Those sent as values step as in
    `isles.outer.merge.buffers`, and for marked ones D is the new value. Recovery passes the committed `update`, which
    replaces Q.

    Raises NonFiniteError if a new value is NaN or infinite, and RangeError if the codec cannot encode the update.
    Raises PayloadError if `update` is invalid.
    """
    for_wanted, for_decoded = (*spares, None, None)[:2]
    absolute = [slice(one.start, one.stop) for one in slices if is_absolute(one, recipe)]
    share = step_share(recipe) if absolute else 0.0
    shares = [*((span, share) for span in absolute), *((slice(one.start, one.stop), 1.0) for one in marked(slices))]
    moves = [(span, update_toward(state.parameters[span], gradient[span], part)) for span, part in shares]
    momentum, wanted = take_step(state, gradient, recipe, sync, slices, for_wanted)
    subtract_shares(wanted, state.parameters, decay)
    for span, move in moves:
        wanted[span] = move  # without the downlink residual, which could carry a value out of its range
    if update is None:
        codec = recipe.codec or codecs_of(slices[0], sync).down
        update = encode(codec, wanted, is_fixed_order=FIXED_ORDER_SUMS in recipe.features)
    parameters, remainder = advance(state, wanted, decode(update, num_values=wanted.size, out=for_decoded))
    new_state = FragmentState(parameters, momentum, remainder)
    return NewVersion(new_state, update, parameters_digest(parameters), optimizer_digest(new_state))


def take_step(
    state: FragmentState,
    gradient: Vector,
    recipe: MergeRecord,
    sync: SyncSettings,
    slices: Sequence[TensorSlice],
    spare: Vector | None = None,
) -> tuple[Vector | None, Vector]:
    """Return the new momentum (None if disabled) and the target parameter change, k remainder - step.

    Both are [n] float32, reuse the memory of `gradient` and `spare`, and are computed in cache-sized chunks. Raises
    NonFiniteError.
    """
    mu = 0.0 if slices[0].is_buffers else momentum_of(recipe, sync)
    fraction, carried, ahead, factor, kept = step_factors(mu, recipe, sync)
    wanted = gradient if not mu else np.empty_like(gradient) if spare is None else spare
    scratch = np.empty((2, min(CHUNK_VALUES, gradient.size)), np.float32)
    with np.errstate(over="ignore", invalid="ignore"):
        for span in spans(gradient.size):
            part, step = gradient[span], wanted[span]
            momentum, product = scratch[:, : part.size]
            np.multiply(part, fraction, out=momentum)
            if state.momentum is not None:
                momentum += np.multiply(state.momentum[span], carried, out=product)
            np.add(part, np.multiply(momentum, ahead, out=product), out=step)
            step *= factor
            if state.remainder is not None:
                step += np.multiply(state.remainder[span], kept, out=product)
            # A non-finite gradient or momentum always makes the step non-finite, regardless of the factors.
            stages = {"merged delta": part, "momentum": momentum} if mu else {}
            check_finite(step, span.start, stages | {"step": step})
            if mu:
                part[:] = momentum
    return gradient if mu else None, wanted


def momentum_of(recipe: MergeRecord, sync: SyncSettings) -> float:
    """Return mu for a fragment of parameters."""
    return sync.outer_momentum if recipe.momentum is None else recipe.momentum


def step_factors(mu: float, recipe: MergeRecord, sync: SyncSettings) -> tuple[np.float32, ...]:
    """Return f, mu^f, mu, -lr f and k."""
    rate = sync.outer_learning_rate if recipe.learning_rate is None else recipe.learning_rate
    factors = recipe.fraction, _carried_momentum(mu, recipe), mu, -rate * recipe.fraction, residual_share(recipe)
    return tuple(np.float32(one) for one in factors)


def residual_share(recipe: MergeRecord) -> float:
    """Return the fraction of the downlink residual that this version applies. The rest is dropped.

    Learners correct part of the quantisation error themselves, so all of the residual would overshoot. Where they
    cannot, the merge record has another rule or omits the feature. Rounds that lack learners come more often, so each
    drops less.
    """
    return 1 - recipe.fraction / 2 if HALF_RESIDUAL in recipe.features and recipe.merge_rule == WHITENED else 1.0


def _carried_momentum(mu: float, recipe: MergeRecord) -> float:
    """Return mu^f. The last bit of the C library's `pow` depends on the platform; `decimal` uses only integers."""
    if mu and FIXED_ORDER_SUMS in recipe.features:
        return float(Context(prec=20).power(Decimal(mu), Decimal(recipe.fraction)))
    return float(mu**recipe.fraction)


def advance(state: FragmentState, wanted: Vector, decoded: Vector) -> tuple[Vector, Vector]:
    """Compute the new parameters and downlink residual in place in `decoded` and `wanted`, all [n] float32.

    `wanted` is the target parameter change and `decoded` is its quantised value. Raises NonFiniteError.
    """
    spare = np.empty(min(CHUNK_VALUES, wanted.size), np.float32)
    with np.errstate(over="ignore", invalid="ignore"):
        for span in spans(wanted.size):
            before, parameters, remainder = state.parameters[span], decoded[span], wanted[span]
            parameters += before
            # exact - parameters, without first rounding the small `wanted` to the precision of the large parameters.
            remainder -= np.subtract(parameters, before, out=spare[: before.size])
            check_finite(remainder, span.start, {"parameters": parameters, "remainder": remainder})
    return decoded, wanted


def parameters_digest(parameters: Vector) -> str:
    """Hash the little-endian float32 bytes of a flat vector."""
    return vector_digest(parameters)


def optimizer_digest(state: FragmentState) -> str:
    """Hash the little-endian float32 bytes of the momentum and downlink residual, skipping any that is None."""
    return vector_digest(*(vector for vector in (state.momentum, state.remainder) if vector is not None))


def check_finite(result: Vector, start: int, stages: Mapping[str, Vector]) -> None:
    """Raise NonFiniteError if `result` is non-finite, naming the first non-finite entry of `stages`.

    All vectors are chunks that begin at index `start`.
    """
    if math.isfinite(result.sum()):  # NaN and infinity propagate; a mere overflow of the sum is ruled out below
        return
    for what, vector in stages.items():
        finite = np.isfinite(vector)
        if not finite.all():
            place = int(np.argmin(finite))
            raise NonFiniteError(
                f"the outer step is not finite: value {start + place} of the {what} is {vector[place]}"
            )
