"""Encoding of the index's column values."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, Final

import msgpack

from isles.brokers.store.index import DamagedEntryError
from isles.proto.messages import BlobRef, Part, VersionInfo

BLOBS: Final = ("update", "parameters", "momentum", "remainder")
"""A version's blob fields, which are cleared once it is pruned."""

REFS_KEPT: Final = 4096
"""Size of the cache of validated BlobRefs, about 2 MB. All clients request the newest versions, and validation costs
half as much as the lookup.
"""

UNREADABLE: Final = (msgpack.UnpackException, LookupError, RecursionError, TypeError, ValueError)
"""Exceptions that decoding corrupt bytes can raise."""


@lru_cache(REFS_KEPT)
def blob_ref(digest: str, size_bytes: int) -> BlobRef:
    return BlobRef(digest=digest, size_bytes=size_bytes)


def encode(part: Part) -> bytes:
    packed: bytes = msgpack.packb(part.model_dump(mode="python", exclude_defaults=True))
    return packed


def unpack(data: bytes) -> Any:
    """Unpack msgpack data without validating it."""
    return msgpack.unpackb(data, use_list=False, strict_map_key=False)


def decode[P: Part](cls: type[P], data: bytes, what: str) -> P:
    """Decode and validate a stored value. Raises DamagedEntryError, naming the entry as `what`."""
    with _entry(what):
        return cls.model_validate(unpack(data), strict=True)


def encode_version(info: VersionInfo) -> tuple[bytes, bytes]:
    """Encode a version and its merge inputs separately, since most readers need only the version."""
    fields = info.model_dump(mode="python", exclude_defaults=True)
    ingredients = fields["recipe"].pop("ingredients") if info.recipe is not None else ()
    return msgpack.packb(fields), msgpack.packb(ingredients)


def decode_version(info: bytes, fragment: int, version: int, ingredients: bytes) -> VersionInfo:
    """Decode a version with its merge inputs. Raises DamagedEntryError if it is corrupt or in the wrong row."""
    with _entry(f"version {version} of fragment {fragment}"):
        fields = unpack(info)
        if "recipe" in fields:
            fields["recipe"]["ingredients"] = unpack(ingredients)
        found = VersionInfo.model_validate(fields, strict=True)
        if (found.fragment, found.version) != (fragment, version):
            raise ValueError("the entry holds a different version")
        return found


@contextmanager
def _entry(what: str) -> Iterator[None]:
    try:
        yield
    except UNREADABLE as error:
        raise DamagedEntryError(
            f"the entry of {what} in the index of the store is damaged ({type(error).__name__}): stop the broker and "
            "restore the store folder from a copy"
        ) from error
