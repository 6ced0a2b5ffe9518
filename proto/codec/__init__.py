"""Codecs that quantise and compress flat fragment vectors.

`numpy_codec` is the reference implementation, and `compiled_codec` gives the same bits faster. Import
`isles.proto.codec.torch_codec` explicitly for tensors; this package does not import torch.
"""

from isles.proto.codec.dispatch import add_decoded, decode, encode, encode_state, encode_with_stats
from isles.proto.codec.frame import Encoded, PayloadHeader, bound_bytes, inspect
from isles.proto.codec.registry import BLOCK_VALUES, CODEC_NAMES

__all__ = [
    "BLOCK_VALUES",
    "CODEC_NAMES",
    "Encoded",
    "PayloadHeader",
    "add_decoded",
    "bound_bytes",
    "decode",
    "encode",
    "encode_state",
    "encode_with_stats",
    "inspect",
]
