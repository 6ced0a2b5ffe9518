"""QLoRA through bitsandbytes: keep the frozen linear layers of a transformers model in 4 bits."""

import copy
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import torch
import transformers
from torch import Tensor, nn
from torch.nn import functional
lazy from bitsandbytes import functional as kernels
lazy from bitsandbytes.functional import dequantize_4bit
lazy from transformers.pytorch_utils import Conv1D

from isles.proto.rules.sizing import bytes_text
from isles.proto.runtime.digests import digest_of
from isles.proto.runtime.extras import require
from isles.workers.learner.private_names import fp32_modules_of
from isles.workers.learner.tensors.inspection import declare_digest
from isles.workers.trainer.models.bitsandbytes_import import import_bitsandbytes
from isles.workers.trainer.models.casting import compute_dtype
from isles.workers.trainer.models.cpu_dequantisation import correct_cpu_dequantisation
lazy from isles.workers.learner.private_names import modules_to_not_convert, should_convert_module

FORMAT: Final = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}
"""The format of the QLoRA paper. Stored runs depend on it."""
BITS_PER_VALUE: Final = 4 + 8 / 64 + 32 / (64 * 256)
"""A code for each value, an 8-bit scale for each 64 values, and a 32-bit scale for each 256 of those."""
NAMES_SHOWN: Final = 6
READ_DIRECTLY: Final = {
    "ergo": ("o_proj",),
    "gemma3n_text": ("prediction_coefs", "correction_coefs"),
    "hy_v4": ("weights_proj",),
    "longcat_flash": ("classifier",),
    "mamba": ("dt_proj", "x_proj", "out_proj"),
}
"""Model type -> linear layers whose weight the model's code reads, so that it fails if they are packed. Only the code
shows this, and a wider rule would change the weights of stored runs."""


def stored_format(config: Any) -> Mapping[str, Any]:
    """Return the quantisation settings of a checkpoint; empty if it is not quantised."""
    found = getattr(config, "quantization_config", None) or {}
    return found if isinstance(found, Mapping) else found.to_dict()


def is_4bit(config: Any) -> bool:
    """Return whether a checkpoint was saved in 4 bits by bitsandbytes."""
    found = stored_format(config)
    return found.get("quant_method", "bitsandbytes") == "bitsandbytes" and bool(found.get("load_in_4bit"))


def loading_options(config: Any, dtype: torch.dtype, device: torch.device) -> dict[str, Any]:
    """Return the arguments of `from_pretrained` that put a model on `device` in 4 bits, one tensor at a time."""
    require("bitsandbytes", purpose="--load-in-4bit")
    import_bitsandbytes()
    correct_cpu_dequantisation()
    own = transformers.BitsAndBytesConfig(
        **FORMAT, bnb_4bit_compute_dtype=dtype, llm_int8_skip_modules=_unpacked_layers(config)
    )
    return {"device_map": {"": str(device)}, **({} if is_4bit(config) else {"quantization_config": own})}


def _unpacked_layers(config: Any) -> list[str] | None:
    """Name the linear layers that stay in 16 bits. None leaves that to transformers, which keeps the output head."""
    if is_4bit(config):
        return copy.copy(stored_format(config).get("llm_int8_skip_modules"))
    names = READ_DIRECTLY.get(config.get_text_config().model_type)
    return [*names, "lm_head"] if names else None


@contextmanager
def quantising_on(device: torch.device) -> Iterator[None]:
    """While a model is loaded into host memory, quantise each tensor on `device`. A CPU takes minutes for 8B."""
    require("bitsandbytes", purpose="--load-in-4bit")
    import_bitsandbytes()
    quantise = kernels.quantize_4bit

    def quantise_there(values: Tensor, *inputs: Any, **options: Any) -> tuple[Tensor, Any]:
        packed, scales = quantise(values.to(device), *inputs, **options)
        scales.to(values.device)
        return packed.to(values.device), scales

    vars(kernels)["quantize_4bit"] = quantise_there
    try:
        yield
    finally:
        vars(kernels)["quantize_4bit"] = quantise


def prepare_quantised(model: nn.Module, source_digest: str) -> None:
    """Identify the packed weights by their source, since each kind of hardware may round them differently."""
    for name, layer in _quantised_layers(model).items():
        declare_digest(layer.weight, digest_of(f"{source_digest} {sorted(FORMAT.items())} {name}".encode()))
        layer.support_avx512bf16_for_cpu = False  # that kernel repacks the weights into a form that cannot train
        layer.compute_type_is_set = True


def describe_quantised(model: nn.Module) -> str:
    """Say how much of the model is in 4 bits, and which frozen weights are not."""
    packed = {id(layer.weight) for layer in _quantised_layers(model).values()}
    num_packed, rest = 0, Counter[str]()
    for name, weight in model.named_parameters():
        if id(weight) in packed:
            num_packed += weight.nbytes
        elif not weight.requires_grad:
            parts = [part for part in name.split(".") if part not in ("weight", "base_layer", "original_module")]
            rest[parts[-1] if weight.dim() > 1 else "norms and biases"] += weight.nbytes
    shown = ", ".join(f"{name} ({bytes_text(size)})" for name, size in rest.most_common(NAMES_SHOWN))
    more = f" and {len(rest) - NAMES_SHOWN} more" if len(rest) > NAMES_SHOWN else ""
    return f"{len(packed)} linear layers are in 4 bits ({bytes_text(num_packed)}). These stay 16-bit: {shown}{more}."


def dequantise(model: Any) -> None:
    """Replace the 4-bit layers of a transformers model, also inside adapters, by the weights that they stand for."""
    dtype = model.config.dtype
    for name, layer in _quantised_layers(model).items():
        values = dequantize_4bit(layer.weight.data, layer.weight.quant_state).to(dtype)
        is_transposed = getattr(layer, "source_cls", None) is Conv1D  # GPT-2's linear layer
        with torch.device("meta"):
            plain = Conv1D(*values.shape) if is_transposed else nn.Linear(layer.in_features, layer.out_features)
        plain.weight = nn.Parameter(values.T.contiguous() if is_transposed else values, requires_grad=False)
        plain.bias = layer.bias
        model.set_submodule(name, plain)
    model.hf_quantizer.remove_quantization_config(model)
    model.is_loaded_in_4bit = False


def unquantised(config: Any) -> Any:
    """Return a copy of a config without its quantisation settings."""
    config = copy.deepcopy(config)
    vars(config).pop("quantization_config", None)
    return config


def _quantised_layers(model: nn.Module) -> dict[str, Any]:
    return {
        name: module
        for name, module in model.named_modules()
        if hasattr(module._parameters.get("weight"), "quant_state")  # noqa: SLF001
    }


# ------------------------------------------------------------------------------------------------- memory estimates


def use_stand_ins(model: Any, config: Any) -> None:
    """Replace the layers of a model on the meta device that transformers would load in 4 bits."""
    skipped = modules_to_not_convert(model, _unpacked_layers(config), fp32_modules_of(model))
    for name, layer in list(model.named_modules()):
        if type(layer) in (nn.Linear, Conv1D) and should_convert_module(name, skipped):
            model.set_submodule(name, StandIn4bit(layer))


class StandIn4bit(nn.Linear):
    """Allocates what a 4-bit layer does, for fake tensors, on which bitsandbytes does not run. Computes no result."""

    def __init__(self, layer: Any) -> None:
        shape = layer.weight.shape if isinstance(layer, nn.Linear) else layer.weight.shape[::-1]
        super().__init__(shape[1], shape[0], device="meta")
        self.stored_dtype = layer.weight.dtype
        packed = torch.empty(round(shape.numel() * BITS_PER_VALUE / 8), dtype=torch.uint8, device="meta")
        self.weight, self.bias = nn.Parameter(packed, requires_grad=False), layer.bias

    def forward(self, inputs: Tensor) -> Tensor:
        cast = inputs.to(compute_dtype(inputs.device))
        outputs: Tensor = _DequantisedProduct.apply(cast, self)
        return outputs.to(inputs.dtype)

    def dequantised(self, like: Tensor) -> Tensor:
        return like.new_empty(self.out_features, self.in_features, dtype=self.stored_dtype).to(like.dtype)


class _DequantisedProduct(torch.autograd.Function):
    """Both passes dequantise the weight, and neither keeps it."""

    @staticmethod
    def forward(context: Any, inputs: Tensor, layer: StandIn4bit) -> Tensor:
        context.layer = layer
        return functional.linear(inputs, layer.dequantised(inputs))

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient @ context.layer.dequantised(gradient), None
