"""Write safetensors files one tensor at a time, in any order. The safetensors library needs all of them in memory."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import torch

from isles.proto.run.manifest import MARKED_ROLES, Manifest, TensorSpec

TYPES: Final[Mapping[str, torch.dtype]] = {
    "BOOL": torch.bool, "U8": torch.uint8, "I8": torch.int8, "I16": torch.int16, "I32": torch.int32, "I64": torch.int64,
    "F16": torch.float16, "BF16": torch.bfloat16, "F32": torch.float32, "F64": torch.float64, "C64": torch.complex64,
    "U16": torch.uint16, "U32": torch.uint32, "U64": torch.uint64,
    "F8_E4M3": torch.float8_e4m3fn, "F8_E5M2": torch.float8_e5m2,
}  # fmt: skip
"""Supported dtypes, by their safetensors names."""
_TYPE_NAMES: Final = {dtype: name for name, dtype in TYPES.items()}

LENGTH_BYTES: Final = 8
"""A file starts with the length of its JSON header. The data after the header is aligned to this size too."""

Specs = dict[str, TensorSpec]
"""Name in the file -> tensor. A tied tensor appears under each of its names."""


def exported_specs(manifest: Manifest) -> Specs:
    """Return the tensors that versions hold."""
    held = (
        spec for spec in manifest.tensors if spec.is_synchronised or spec.is_merged_buffer or spec.role in MARKED_ROLES
    )
    specs = {spec.name: spec for spec in held}
    return specs | {alias: specs[owner] for alias, owner in manifest.aliases.items() if owner in specs}


def num_bytes(spec: TensorSpec) -> int:
    return spec.num_values * _dtype(spec).itemsize


def split_into_shards(specs: Specs, shard_bytes: int) -> dict[str, Specs]:
    """Group tensors into files named as on the Hugging Face Hub. A tensor above the limit gets its own file.

    `huggingface_hub` has a similar function, but only the `hf` extra installs it, and every task's model is exported.
    """
    shards: list[Specs] = []
    room = 0
    for name, spec in sorted(specs.items()):
        if num_bytes(spec) > room:
            shards.append({})
            room = shard_bytes
        shards[-1][name] = spec
        room -= num_bytes(spec)
    if len(shards) == 1:
        return {"model.safetensors": shards[0]}
    return {f"model-{number:05}-of-{len(shards):05}.safetensors": one for number, one in enumerate(shards, 1)}


class TensorFile:
    """A new file, which is invalid until `finish` writes its header. Methods raise OSError."""

    def __init__(self, path: Path, specs: Specs, metadata_bytes: int) -> None:
        """Lay out the file, with room for metadata whose JSON has up to `metadata_bytes`."""
        self._path = path
        self._entries: dict[str, Any] = {}
        end = 0
        for name in sorted(specs, key=lambda name: (-_dtype(specs[name]).itemsize, name)):  # keeps all aligned
            spec = specs[name]
            start, end = end, end + num_bytes(spec)
            dtype = _TYPE_NAMES[_dtype(spec)]
            self._entries[name] = {"dtype": dtype, "shape": spec.shape, "data_offsets": (start, end)}
        self._unwritten = set(specs)
        length = len(self._header({})) + metadata_bytes
        self._header_bytes = length + -length % LENGTH_BYTES
        path.touch(exist_ok=False)

    def write(self, name: str, tensor: torch.Tensor) -> None:
        start, end = self._entries[name]["data_offsets"]
        data = tensor.reshape(-1).view(torch.uint8).numpy().data if tensor.numel() else b""
        assert len(data) == end - start, "the tensor matches its spec"
        self._write_at(LENGTH_BYTES + self._header_bytes + start, data)
        self._unwritten.remove(name)

    def finish(self, metadata: Mapping[str, str]) -> None:
        header = self._header(metadata).ljust(self._header_bytes)
        assert len(header) == self._header_bytes, "the metadata fits"
        assert not self._unwritten, "a missing tensor would read as zeros"
        self._write_at(0, len(header).to_bytes(LENGTH_BYTES, "little") + header)

    def _header(self, metadata: Mapping[str, str]) -> bytes:
        return json.dumps({"__metadata__": metadata, **self._entries}, separators=(",", ":")).encode()

    def _write_at(self, offset: int, data: bytes | memoryview) -> None:
        with self._path.open("r+b") as file:
            file.seek(offset)
            file.write(data)


def _dtype(spec: TensorSpec) -> torch.dtype:
    return next(dtype for dtype in TYPES.values() if str(dtype) == f"torch.{spec.dtype}")
