"""Memory of freed chunks stays with the process that will soon need it again."""

from __future__ import annotations

from typing import Final

KEPT_BYTES: Final = 32 << 20
"""Of freed memory, per thread that asks for some: that of four uploads. More goes back to the system."""


def keep_freed_memory() -> None:
    """From now on the allocator keeps up to KEPT_BYTES, if it is that of glibc; others do as they always do.

    Otherwise each chunk that arrives takes fresh pages, which costs a broker a tenth of the time of an upload. glibc
    adapts to what a program frees: it keeps twice the largest piece so far, of at most 32 MiB.
    """
    bytes(KEPT_BYTES // 2)  # its pages are never touched
