"""The step codecs on a GPU."""

import pytest
from unit.proto.codec.test_torch_levels import (  # noqa: F401 - they run here too
    test_a_value_that_cannot_be_encoded_is_refused_on_the_host,
    test_levels_and_values_have_the_bits_of_the_reference,
)


@pytest.fixture
def device():
    return "cuda"
