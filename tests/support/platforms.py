"""The marks of tests that are skipped on a Mac, or on another system that lacks something."""

from pathlib import Path

import pytest

from isles.ops.processes import landlock

HAS_PROC = Path("/proc/self/status").exists()
needs_linux = pytest.mark.skipif(not HAS_PROC, reason="needs /proc or a system call of Linux")
TRIAL_CONSENT = () if landlock.is_available() else ("--allow-writes=/",)
"""The flags with which `isles plan` runs a script on this system."""
