"""The step codecs on a GPU."""

import pytest
from unit.proto.codec.test_factors import (  # noqa: F401 - they run here too
    test_a_matrix_that_is_extreme_or_unwanted_is_left_to_the_levels,
    test_autocast_does_not_round_the_product,
    test_rows_and_columns_of_zeros_stay_zero,
    test_the_factors_take_a_dominant_direction_at_any_scale,
)
from unit.proto.codec.test_torch_levels import (  # noqa: F401 - they run here too
    test_a_value_that_cannot_be_encoded_is_refused_on_the_host,
    test_levels_and_values_have_the_bits_of_the_reference,
)


@pytest.fixture
def device():
    return "cuda"
