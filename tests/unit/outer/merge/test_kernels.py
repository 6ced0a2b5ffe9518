"""The compiled passes of weight decay and of the momentum's sketch give the bits of numpy."""

import numpy as np
import pytest

from isles.outer.merge import decay
from isles.outer.merge.backends import open_backend
from isles.outer.merge.nesterov import FragmentState
from isles.outer.screening.sketch import MOMENTUM_SKETCH_VALUES, momentum_sketch
from isles.proto.codec import encode
from isles.proto.codec.parallel import TASK_VALUES
from isles.proto.run.record import SyncSettings
from tests.support.kernels import KINDS, compiled, draw, matrix_slices, merge_record_of, slices_of

pytestmark = pytest.mark.long


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("share", "is_slight"), [(0.01, True), (0.3, False), (1e-50, False)])
def test_decay_is_removed_alike_from_rows_of_any_width(kind, share, is_slight):
    with compiled():
        from isles.outer.merge.compiled_rules import add_multiple
        from isles.outer.merge.kernels import remove_from_rows

    slices = matrix_slices((50,), (40, 6), (40, 127), (40, 128), (40, 200), (100, 768), (9, 5, 3, 3))
    size = slices[-1].stop
    values, parameters = draw("gaussian", size, 1), draw(kind, size)
    values[np.random.default_rng(0).random(size) < 0.5] = 0  # about half of the rows keep their zeros
    contained = {(one.start, one.stop): decay.Contained(share, is_slight) for one in slices}
    expected = decay.remove_decay(values.copy(), parameters, contained, slices)
    found = decay.remove_decay(values, parameters, contained, slices, remove_from_rows, add_multiple)
    assert np.array_equal(found, expected, equal_nan=True)
    assert np.array_equal(np.signbit(found) & (found == 0), np.signbit(expected) & (expected == 0))


@pytest.mark.parametrize("size", [5, MOMENTUM_SKETCH_VALUES + 1, 8 * MOMENTUM_SKETCH_VALUES, 3 * TASK_VALUES + 7])
def test_a_compiled_version_has_the_same_sketch_of_its_momentum(size):
    sync = SyncSettings()
    with compiled():
        merge = open_backend(slices_of(size), sync).start_merge(merge_record_of(1, sync), sync)
        merge.add(encode("step1.5", draw("gaussian", size)))
        version = merge.finish(FragmentState(draw("gaussian", size, 1), draw("outliers", size, 2)))
    assert version.momentum_sketch() == momentum_sketch(version.state.momentum) != b""
