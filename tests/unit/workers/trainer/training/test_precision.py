"""`--tf32` beside a task that sets the precision of products itself, through either of torch's interfaces."""

from functools import partial

import pytest
import torch

from isles.workers.trainer.training.precision import tf32_products

MATMUL = torch.backends.cuda.matmul
TASK_SETTINGS = {
    "nothing": lambda: None,
    "allow_tf32": partial(setattr, MATMUL, "allow_tf32", True),
    "products in tf32": partial(setattr, MATMUL, "fp32_precision", "tf32"),
    "products in ieee": partial(setattr, MATMUL, "fp32_precision", "ieee"),
    "everything in tf32": partial(setattr, torch.backends, "fp32_precision", "tf32"),
    "medium": partial(torch.set_float32_matmul_precision, "medium"),
}


@pytest.fixture(autouse=True)
def default_precision():
    yield
    torch.set_float32_matmul_precision("highest")
    for owner in (torch.backends, MATMUL, torch.backends.mkldnn.matmul):
        owner.fp32_precision = "none"


def settings():
    try:
        return MATMUL.fp32_precision, torch.get_float32_matmul_precision()
    except RuntimeError:  # torch refuses the older interface once the newer one contradicts it
        return MATMUL.fp32_precision, None


@pytest.mark.parametrize("setting", TASK_SETTINGS)
def test_tf32_holds_in_the_block_and_leaves_the_setting_of_the_task(setting):
    TASK_SETTINGS[setting]()
    before = settings()
    with tf32_products():
        assert MATMUL.fp32_precision == "tf32"
    assert settings() == before


def test_a_library_can_read_the_older_interface_in_the_block():
    with tf32_products():
        assert (MATMUL.allow_tf32, torch.get_float32_matmul_precision()) == (True, "high")
