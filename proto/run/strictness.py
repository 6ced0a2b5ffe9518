"""The values of `RunRecord.strictness`. They are stored, so never change one.

A run keeps the level of the release that began it, and so resumes without the refusals of later ones.
"""

from typing import Final

CHECKS_0_14: Final = 1
CHECKS_0_15: Final = 2
CHECKS_0_16: Final = 3
NEWEST_CHECKS: Final = CHECKS_0_16
"""The level of a new run."""
