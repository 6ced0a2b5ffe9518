"""The mark of tests that are skipped on a Mac."""

from pathlib import Path

import pytest

HAS_PROC = Path("/proc/self/status").exists()
needs_linux = pytest.mark.skipif(not HAS_PROC, reason="needs /proc or a system call of Linux")
