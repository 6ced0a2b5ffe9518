"""The broker reuses the memory of freed chunks."""

import platform
import subprocess
import sys

import pytest

from support.wait import WAIT_SECONDS

CHUNKS = """
import resource
from isles.brokers.allocator import keep_freed_memory
keep_freed_memory()
def faults():
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for times in (1, 20):
    before = faults()
    for _ in range(times):
        chunks = [bytearray(b"x") * (2 << 20) for _ in range(4)]
        del chunks
print(faults() - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only the allocator of glibc is asked to")
def test_the_memory_of_freed_chunks_is_used_again() -> None:
    found = subprocess.run(
        [sys.executable, "-c", CHUNKS], capture_output=True, text=True, check=True, timeout=WAIT_SECONDS
    )
    assert int(found.stdout) < 2048, "fewer pages than the first four chunks have"
