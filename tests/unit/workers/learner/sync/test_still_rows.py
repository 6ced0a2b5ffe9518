"""A tensor's decay is reported only if each of its rows has really moved."""

import numpy as np
import pytest
import torch

from support.rounds import Worker, make_model

AMOUNT = 0.002


def weights(*shape):
    """Return a version's values, and what only the decay has made of them."""
    anchor = np.random.default_rng(0).standard_normal(shape, np.float32)
    return anchor, anchor * np.float32(1 - AMOUNT)


def is_confirmed(theta, anchor, residual=None):
    """Return whether the tensor keeps its decay, beside one that must."""
    worker = Worker(make_model("cpu", shapes=[(2,), theta.shape]), num_fragments=1)
    theta, anchor, residual = (
        None if one is None else torch.from_numpy(np.append(np.float32([at, at]), one))
        for at, one in enumerate((theta, anchor, residual))
    )
    worker.flat.scatter(0, theta)
    worker.deltas.restore(0, anchor, residual, version=0, own=None)
    other, own = worker.take(0, decay=(AMOUNT, AMOUNT)).encode()[1]
    assert other == AMOUNT
    assert own in (0, AMOUNT)
    return own == AMOUNT


@pytest.mark.parametrize("shape", [(), (9,), (9, 2), (9, 64), (9, 4, 3, 3)])
def test_one_restored_row_cancels_the_decay_of_its_tensor(shape):
    anchor, theta = map(np.asarray, weights(*shape))
    assert is_confirmed(theta, anchor)
    np.atleast_1d(theta)[-1] = np.atleast_1d(anchor)[-1]
    assert not is_confirmed(theta, anchor)


def test_so_does_a_row_that_is_restored_only_after_the_learners_step():
    anchor, theta = weights(9, 64)
    theta[3] = anchor[3] * (1 - AMOUNT / 10)
    assert not is_confirmed(theta, anchor)


def test_so_does_a_restored_column():
    anchor, theta = weights(32, 64)
    assert is_confirmed(theta, anchor)
    theta[:, 40] = anchor[:, 40]
    assert not is_confirmed(theta, anchor)


def test_a_row_whose_gradient_balances_its_decay_is_not_still():
    anchor, theta = weights(9, 64)
    theta[3] = anchor[3] + AMOUNT / 100 * anchor[4]
    assert is_confirmed(theta, anchor)


def test_a_row_of_zeros_such_as_padding_cannot_be_enlarged():
    anchor, theta = weights(9, 64)
    anchor[0] = theta[0] = 0
    assert is_confirmed(theta, anchor)


def test_a_value_of_a_vector_may_move_little_by_chance():
    anchor, theta = weights(9)
    theta[3] = anchor[3] * (1 - AMOUNT / 100)
    assert is_confirmed(theta, anchor)


def test_the_residual_is_part_of_the_delta():
    anchor, theta = weights(9, 64)
    assert is_confirmed(anchor, anchor, anchor - theta)
    assert not is_confirmed(theta, anchor, theta - anchor)
