"""Recognise one checkpoint's frozen weights in fp32, bf16 and fp16. Runs store the sketches, so their form is fixed.

Rounding to bf16 and then to fp16 makes most copies bit-equal, so a digest decides. One exception is an fp32 checkpoint
that was loaded in fp16, and is thus rounded twice. The other is fp32 weights that each machine computes, whose last
bits depend on its processor and threads. There, sums with random signs estimate the distance of the copies.
"""

import base64
import math
import struct
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from itertools import count
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import MANIFEST_CHARACTERS_MAX
from isles.proto.runtime.cores import available_cores
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.tensors.dtensors import is_dtensor
from isles.workers.learner.tensors.names import named_tensors
from isles.workers.learner.tensors.samples import sample

DTYPES: Final = frozenset({"float32", "bfloat16", "float16"})
NUM_SUMS: Final = 16
SKETCH: Final = struct.Struct(f"<8s??{1 + NUM_SUMS}f")
"""The digest, whether bf16 and fp16 hold the values exactly, their norm, and the sums."""
DISTANCE_MAX: Final = 2**-7
"""As a share of the norm: twice bf16's largest rounding error, since the sums give only an estimate."""
FP32_DISTANCE_MAX: Final = 2**-18
"""The same between fp32 copies: 64 rounding errors. One Adam step of 1e-6 moves weights of 0.02 13 times as far."""
FP16_MAX: Final = torch.finfo(torch.float16).max
"""The norm and the sums cannot tell larger values apart."""
FP16_NORMAL_MIN: Final = 2**-14
"""Below this, the rounding error of fp16 no longer shrinks with the value."""
CHUNK_VALUES: Final = 1 << 18

Read = Callable[[str], torch.Tensor]
"""Returns the whole frozen tensor of a name."""


def frozen_sketches(manifest: Manifest, read: Read) -> str:
    """Return the value of `RunRecord.frozen_sketches`. It is empty if the manifest leaves no room in a message."""
    specs = list(filter(_has_sketch, manifest.tensors))
    if len(manifest.to_text()) + 2 * SKETCH.size * len(specs) > MANIFEST_CHARACTERS_MAX:
        return ""
    return base64.b64encode(b"".join(_sketch(read(spec.name)) for spec in specs)).decode()


def matched_specs(specs: Sequence[TensorSpec], read: Read, manifest: Manifest, sketches: str) -> list[TensorSpec]:
    """Return `specs`, with the manifest's in place of those whose frozen values differ only by their rounding."""
    found = {spec.name: spec for spec in specs}
    recorded = SKETCH.iter_unpack(base64.b64decode(sketches))
    for theirs, sketch in zip(filter(_has_sketch, manifest.tensors), recorded, strict=False):
        own = found.get(theirs.name, theirs)
        if own != theirs and _has_sketch(own) and own.shape == theirs.shape:
            if not _is_copy(SKETCH.unpack(_sketch(read(own.name))), sketch, own.num_values):
                found[own.name] = replace(theirs, values_digest="")  # so that the error blames the values
                break
            found[own.name] = theirs
    return list(found.values())


def model_sketch(model: nn.Module) -> str:
    """Sketch a sample of all parameters of a model outside the run. Collective if it is sharded."""
    parts = [torch.zeros(1, device="cpu")]
    for _, tensor in sorted(named_tensors(model).items()):
        if isinstance(tensor, nn.Parameter) and not tensor.is_meta:
            values = tensor.detach()
            moved = values.to(values.device_mesh.device_type) if is_dtensor(values) else values  # it may be offloaded
            parts.append(sample(moved.full_tensor() if is_dtensor(moved) else moved).cpu().float())
    joined = torch.cat(parts)
    return f"{len(joined)} {base64.b64encode(_sketch(joined)).decode()}"


def is_same_model(own: str, other: str) -> bool:
    """Return whether two results of `model_sketch` are of one checkpoint, in whatever floating-point types."""
    (size, sketch), (other_size, _, other_sketch) = own.split(), other.partition(" ")
    with suppress(ValueError, struct.error):  # `other` is from a peer
        one, two = (SKETCH.unpack(base64.b64decode(text)) for text in (sketch, other_sketch))
        return size == other_size and (one[0] == two[0] or _is_copy(one, two, int(size)))  # a model may mix types
    return False


def _has_sketch(spec: TensorSpec) -> bool:
    return spec.role == "frozen" and spec.dtype in DTYPES


def _is_copy(one: tuple[Any, ...], other: tuple[Any, ...], num_values: int) -> bool:
    digests, in_bf16, in_fp16, norms, *sums = zip(one, other, strict=True)
    distance = math.hypot(*(a - b for a, b in sums))
    if not any(in_bf16 + in_fp16):
        return bool(distance < FP32_DISTANCE_MAX * max(norms) and max(norms) < FP16_MAX)
    floor = FP16_NORMAL_MIN * math.sqrt(num_values)
    is_near = distance <= DISTANCE_MAX * max(floor, *norms)
    num_rounded_twice = sum(fp16 and not bf16 for bf16, fp16 in zip(in_bf16, in_fp16, strict=True))
    is_digest_useless = num_rounded_twice == 1 or 0 < max(norms) < floor  # a mask of 0 and -inf has no norm
    return bool(is_near and (digests[0] == digests[1] or is_digest_useless))


def _sketch(tensor: torch.Tensor) -> bytes:
    chunks = torch.split(tensor.detach().cpu().reshape(-1), CHUNK_VALUES)
    with ThreadPoolExecutor(max(1, available_cores() // torch.get_num_threads()), "sketch") as threads:
        digests, in_bf16, in_fp16, norms, sums = zip(*threads.map(_sketch_chunk, chunks, count()), strict=True)
    digest = bytes.fromhex(digest_of("".join(digests).encode()))
    total: Any = sum(sums)
    return SKETCH.pack(digest, all(in_bf16), all(in_fp16), math.hypot(*norms), *total)


def _sketch_chunk(chunk: torch.Tensor, number: int) -> tuple[str, bool, bool, float, Any]:
    values = torch.nn.functional.pad(chunk.float(), (0, -len(chunk) % 64))
    coarse = values.bfloat16().float()
    words = np.random.PCG64(number).random_raw(len(values) // 64)  # numpy never changes this stream
    signs = torch.from_numpy(np.unpackbits(words.astype("<u8").view(np.uint8))).float().mul_(2).sub_(1)
    signed = values.nan_to_num(0, 0, 0).clamp_(-FP16_MAX, FP16_MAX).mul_(signs)  # an overflow in fp16 is thus far off
    return (
        digest_of(coarse.half().view(torch.uint8).numpy().data),
        torch.equal(values, coarse),
        torch.equal(values, values.half().float()),
        float(signed.norm()),
        signed.view(NUM_SUMS, -1).sum(1).numpy(),
    )
