"""Allocator tuning that lets the broker reuse the memory of freed chunks."""

from typing import Final

KEPT_BYTES: Final = 32 << 20
"""Freed memory retained per allocating thread, enough for four uploads. The rest returns to the OS."""


def keep_freed_memory() -> None:
    """Make glibc's allocator retain up to KEPT_BYTES of freed memory. Other allocators are unaffected.

    Otherwise every incoming chunk faults in fresh pages, which costs a tenth of the upload time. glibc adapts its trim
    threshold to twice the largest block freed so far, for blocks of up to 32 MiB.
    """
    bytes(KEPT_BYTES // 2)  # its pages are never touched
