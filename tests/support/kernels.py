"""Inputs for comparing the compiled kernels with numpy."""

import math
from itertools import accumulate, pairwise
from unittest.mock import patch

import numpy as np

from isles.proto.codec import dispatch
from isles.proto.codec.factors import Factors, with_factors
from isles.proto.errors import IslesError
from isles.proto.messages import MergeInput, MergeRecord
from isles.proto.run.features import RUN_FEATURES, merge_features
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import TensorSlice

FEATURES = merge_features(RUN_FEATURES)
KINDS = ("gaussian", "sparse", "flat", "ties", "outliers", "binades", "tiny", "huge", "zeros")


def compiled():
    """Use the kernels for vectors of any size."""
    assert dispatch.uses_kernels(dispatch.LARGE_VALUES)
    return patch.object(dispatch, "LARGE_VALUES", 1)


def draw(kind, size, seed=0):
    random = np.random.default_rng(seed)
    values = random.standard_normal(size)
    return {
        "gaussian": lambda: values * 1e-3,
        "sparse": lambda: values * (random.random(size) < 0.01),
        "flat": lambda: np.sign(values) * 0.3,
        "ties": lambda: np.round(values * 40) / 40,
        "outliers": lambda: values**7,
        "binades": lambda: values * np.exp2(np.arange(size) // 700 * 13 % 80 - 60.0),
        "tiny": lambda: values * np.exp2(np.arange(size) // 700 % 12 - 130.0),
        "huge": lambda: values * 2.0**115,
        "zeros": lambda: values * 0,
    }[kind]().astype(np.float32)


def outcome(call, *arguments, **options):
    """Return the result in a form that compares bit for bit, or the error."""
    try:
        result = call(*arguments, **options)
    except IslesError as error:
        return type(error), str(error)
    return result.tobytes() if isinstance(result, np.ndarray) else result


def slices_of(*sizes):
    """Lay out tensors of these sizes. The second is an embedding, which is always merged by the mean."""
    return [
        TensorSlice(f"t{number}", start, stop, (stop - start,), "embedding" if number == 1 else "parameter")
        for number, (start, stop) in enumerate(pairwise([0, *accumulate(sizes)]))
    ]


def matrix_slices(*shapes):
    ends = pairwise([0, *accumulate(map(math.prod, shapes))])
    return [TensorSlice(f"t{number}", *span, shapes[number]) for number, span in enumerate(ends)]


def merge_record_of(count, sync, features=FEATURES):
    common = {"digest": "0" * 64, "base_version": 0, "tokens": 1, "steps": 1}
    inputs = tuple(
        MergeInput(id=ContributionId(f"l{n:02}", 0, "ab" * 8, 1), weight=1 + n // 2 / 7, clip=0.9**n, **common)
        for n in range(count)
    )
    return MergeRecord(
        ingredients=inputs, fraction=0.7, merge_rule=sync.merge_rule, settings_digest=sync.digest, features=features
    )


def merged(backend, sync, state, inputs, features=FEATURES, update=None):
    """Return the update and digests of a merge, or its failure."""
    merge = backend.start_merge(merge_record_of(len(inputs), sync, features), sync)
    result = merge.add(*inputs[:3]) or merge.add(*inputs[3:]) or merge.finish(state, update)
    if not hasattr(result, "state"):
        return result
    assert backend.digests(result.state) == (result.parameters_digest, result.optimizer_digest)
    return result.update, result.parameters_digest, result.optimizer_digest


def with_random_factors(rest, size, seed=0):
    """Return a payload with factors for two matrices, whose edges are not those of blocks or chunks."""
    random = np.random.default_rng(seed)

    def factors(start, rows, columns, rank):
        left, right = (random.integers(-128, 128, shape, np.int8) for shape in [(rows, rank), (rank, columns)])
        return Factors(start, left, right, -14)

    return with_factors(rest, [factors(3, 70, 61, 1), factors(5000, (size - 5000) // 333, 333, 7)]).payload
