"""The names that a run's record gives the built-in tasks."""

from typing import Final

BUILT_IN: Final = "gpt"
PRETRAINED: Final = "hf"
BUILT_IN_TASKS: Final = frozenset({BUILT_IN, PRETRAINED})
