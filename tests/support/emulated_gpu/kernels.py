"""Run CUDA's operators, attention and collectives with the CPU's."""

import os
from contextlib import contextmanager

import torch

from support.emulated_gpu import card, library

WHOLE = ("copy_", "convolution", "convolution_backward", "_grouped_mm", "native_layer_norm", "native_group_norm")
"""Composite operators that would look for a CUDA kernel inside."""

backend = library.load()
operators = torch.library.Library("aten", "IMPL")
plain_attention = torch.nn.functional.scaled_dot_product_attention
plain_histc = torch.histc
plain_init_process_group = torch.distributed.init_process_group
plain_resize = torch.UntypedStorage.resize_


def install():
    torch.serialization.register_package(0, lambda storage: None, _load_storage)
    with _without_stderr():  # torch warns that the collectives are replaced
        for operator in torch._C._dispatch_get_all_op_names():
            _register(operator)
    operators.impl("mm.dtype", _multiply_into, "CUDA")
    operators.impl("addmm.dtype_out", _add_product_into, "CUDA")
    torch.nn.functional.scaled_dot_product_attention = _attend
    torch.histc = _histc
    torch.distributed.init_process_group = _init_process_group
    torch.UntypedStorage.resize_ = _resize


def route_bitsandbytes():
    """Run its quantisation and its optimizers with its CPU code."""
    for operator in torch._C._dispatch_get_all_op_names():
        space, _, name = operator.partition("::")
        if space == "bitsandbytes" and "." not in name and name.startswith(("quantize", "dequantize", "optimizer")):
            backend.register_on_cpu(space, name)


@contextmanager
def _without_stderr():
    stderr = os.dup(2)
    with open(os.devnull, "w") as nowhere:
        os.dup2(nowhere.fileno(), 2)
    try:
        yield
    finally:
        os.dup2(stderr, 2)
        os.close(stderr)


def _register(operator):
    space, _, name = operator.partition("::")
    base, _, overload = name.partition(".")
    if name == "record_stream":
        backend.register_nothing(space, name)
    elif space in ("aten", "c10d") and (
        name in WHOLE or torch._C._dispatch_has_kernel_for_dispatch_key(operator, "CPU")
    ):
        returns = torch._C._get_schema(f"{space}::{base}", overload).returns
        is_view = returns and returns[0].alias_info and not returns[0].alias_info.is_write
        register = backend.register_view if is_view or base in ("set_", "is_set_to") else backend.register_on_cpu
        register(space, name)


def _resize(storage, size):
    if storage.device.type != "cuda":
        return plain_resize(storage, size)
    backend.resize(storage._cdata, size)
    return storage


def _histc(values, *arguments, **options):
    """Accept integers, as only CUDA's kernel does."""
    return plain_histc(values.double() if values.is_cuda else values, *arguments, **options).to(values.dtype)


def _multiply_into(left, right, dtype):
    """Give the product of 16-bit matrices in another type, which has no CPU kernel."""
    with torch.autocast("cuda", enabled=False):
        return torch.mm(left.to(dtype), right.to(dtype))


def _add_product_into(total, left, right, dtype, *, beta=1, alpha=1, out):
    return torch.addmm(total, left.to(dtype), right.to(dtype), beta=beta, alpha=alpha, out=out)


def _init_process_group(backend=None, *arguments, device_id=None, **options):
    return plain_init_process_group("gloo" if backend is None or "nccl" in backend else backend, *arguments, **options)


def _load_storage(storage, location):
    """Restore a GPU's tensors from a checkpoint. The CPU build cannot create such a storage directly."""
    if not location.startswith("cuda"):
        return None
    return torch.empty(0, dtype=torch.uint8).set_(storage).to(location).untyped_storage()


def _attention_kernel(query, key, value, mask, is_grouped):
    """Follow the main rules of torch's sdp_utils.cpp. `query` has the type that autocast gives it."""
    major, _ = card.capability()
    is_half, width = query.element_size() == 2, max(query.shape[-1], value.shape[-1])
    if major in (9, 10) and is_half and width <= 128 and torch.backends.cuda.cudnn_sdp_enabled():
        card.cudnn_plans.add((query.shape, query.stride(), key.shape, key.stride(), mask is None, query.requires_grad))
        return "cudnn"
    if major >= 8 and is_half and mask is None and width <= 256 and query.shape[-1] == value.shape[-1]:
        return "flash"
    has_fewer_keys = is_grouped and key.shape[1] != query.shape[1]
    return "math" if has_fewer_keys or (query.dtype == torch.bfloat16 and major < 8) else "efficient"


def _attend(query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, scale=None, enable_gqa=False):
    if not query.is_cuda:
        return plain_attention(query, key, value, attn_mask, dropout_p, is_causal, scale=scale, enable_gqa=enable_gqa)
    mask = attn_mask
    if torch.is_autocast_enabled("cuda"):
        dtype = torch.get_autocast_dtype("cuda")
        query, key, value = query.to(dtype), key.to(dtype), value.to(dtype)
        mask = mask.to(dtype) if mask is not None and mask.is_floating_point() else mask
    kernel = _attention_kernel(query, key, value, mask, enable_gqa)
    backend.count(f"attention {kernel}", 1)
    has_trained_mask = mask is not None and mask.requires_grad
    with torch.autocast("cuda", enabled=False):
        if kernel == "math" or dropout_p or query.shape[-1] != value.shape[-1] or has_trained_mask:
            return plain_attention(query, key, value, mask, dropout_p, is_causal, scale=scale, enable_gqa=enable_gqa)
        if mask is not None and mask.dtype == torch.bool:
            mask = torch.zeros_like(mask, dtype=query.dtype).masked_fill_(~mask, -torch.inf)
        fused = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu  # as frugal as CUDA's fused kernels
        return fused(query, key, value, 0.0, is_causal, attn_mask=mask, scale=scale)[0]
