"""Codecs that quantise and compress flat fragment vectors.

`encode` and `decode` are the numpy reference implementation. Import `isles.proto.codec.torch_codec` explicitly for
tensors; this package does not import torch.
"""

from __future__ import annotations

from isles.proto.codec.frame import Encoded, PayloadHeader, bound_bytes, inspect
from isles.proto.codec.numpy_codec import decode, encode, encode_with_stats
from isles.proto.codec.registry import BLOCK_VALUES, CODEC_NAMES

__all__ = [
    "BLOCK_VALUES",
    "CODEC_NAMES",
    "Encoded",
    "PayloadHeader",
    "bound_bytes",
    "decode",
    "encode",
    "encode_with_stats",
    "inspect",
]
