import pytest

from isles.workers.trainer.training.private_order import ORDER_NAME, Order, resume_order

PUBLIC = 99


@pytest.mark.parametrize(
    ("starts", "seeds"),
    [
        pytest.param([(0, 8), (5, 8), (9, 8)], [0, 0, 0], id="checkpoints"),
        pytest.param([(0, 8), (5, 8), (0, 8)], [0, 0, 2], id="a lost checkpoint"),
        pytest.param([(0, 8), (5, 8), (5, 8), (9, 8)], [0, 0, 2, 2], id="killed before the next checkpoint"),
        pytest.param([(0, 8), (5, 4), (9, 4)], [0, 1, 1], id="a smaller batch"),
        pytest.param([(5, 8), (9, 8)], [PUBLIC, PUBLIC], id="a released checkpoint"),
    ],
)
def test_an_order_lasts_while_its_position_is_known(tmp_path, starts, seeds):
    orders = [Order(seed=seed, first_step=step, step_examples=size) for seed, (step, size) in enumerate(starts)]
    assert [resume_order(tmp_path, order, PUBLIC) for order in orders] == seeds


def test_a_damaged_file_gives_a_new_order(tmp_path):
    (tmp_path / ORDER_NAME).write_text("{")
    assert resume_order(tmp_path, Order(seed=1, first_step=5, step_examples=8), PUBLIC) == 1
