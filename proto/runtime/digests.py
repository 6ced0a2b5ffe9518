"""Content digests: 256-bit BLAKE3 in lower-case hexadecimal.

Hashing is a major cost: every payload is hashed when produced and when stored, and every version by the outer and each
learner. On a 2 GHz CPU without SHA extensions, BLAKE3 reaches 3 GB/s, ten times the speed of SHA-256.
"""

from blake3 import blake3

type Digesting = blake3
"""Incremental hasher with `update`, `copy` and `hexdigest`."""


def digest_of(data: bytes | bytearray | memoryview) -> str:
    """Return the digest of `data` as 64 lower-case hexadecimal digits. Releases the GIL."""
    return blake3(data).hexdigest()


def begin_digest(num_threads: int = 1) -> Digesting:
    """Return an empty incremental hasher. Any threads are its own, and do not change the digest."""
    return blake3(max_threads=num_threads)
