"""4-bit matrices of any width get the right scales. Without the correction, this fails on a CPU with AVX-512."""

import pytest
import torch
import transformers

from isles.workers.trainer.models.quantisation import loading_options

pytestmark = pytest.mark.long

BLOCK_SIZE = 64


@pytest.fixture
def bitsandbytes():
    loading_options(transformers.LlamaConfig(), torch.float32, torch.device("cpu"))
    import bitsandbytes

    return bitsandbytes


def exact_matrix(shape, dtype):
    """Return a matrix that 4 bits hold exactly: the values of a block are its own power of two, with random signs."""
    size, generator = shape[0] * shape[1], torch.Generator().manual_seed(0)
    signs = 2 * torch.randint(2, (size,), generator=generator) - 1
    return (signs * 2.0 ** (torch.arange(size) // BLOCK_SIZE % 7)).reshape(shape).to(dtype)


@pytest.mark.parametrize("code", ["nf4", pytest.param("fp4", marks=pytest.mark.soak)])  # isles uses only nf4
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_a_matrix_of_any_width_is_restored(bitsandbytes, code, dtype):
    for shape in [(16, 16), (7, 32), (5, 33), (3, 50), (8, 64), (9, 96), (8, 128), (6, 4304)]:
        matrix = exact_matrix(shape, dtype)
        packed, state = bitsandbytes.functional.quantize_4bit(matrix, blocksize=BLOCK_SIZE, quant_type=code)
        assert torch.equal(bitsandbytes.functional.dequantize_4bit(packed, state), matrix), shape


def test_both_passes_of_a_layer_use_the_right_weights(bitsandbytes):
    matrix = exact_matrix((16, 96), torch.float32)
    packed, state = bitsandbytes.functional.quantize_4bit(matrix, blocksize=BLOCK_SIZE, quant_type="nf4")
    inputs = torch.eye(96, requires_grad=True)
    outputs = bitsandbytes.matmul_4bit(inputs, packed.t(), state)
    outputs.sum().backward()
    assert torch.equal(outputs, matrix.T)
    assert torch.equal(inputs.grad[0], matrix.sum(0))
