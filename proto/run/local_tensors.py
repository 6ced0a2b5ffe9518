"""How a run records the patterns of its local tensors: those that each learner keeps to itself.

The manifest omits these tensors altogether. Their patterns are a task setting, which brokers, relays and outers of any
release pass on unchanged, and which every export has in its metadata.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from isles.proto.errors import ConfigError

PATTERNS_SETTING: Final = "isles_local_tensors"
"""The task setting with the sorted patterns, one per line. A run without local tensors lacks it."""
PATTERNS_CHARACTERS_MAX: Final = 4096
"""The longest text that a setting can hold."""


def parse_patterns(given: object) -> tuple[str, ...]:
    """Return the argument `local_tensors` as sorted, distinct patterns. Raises ConfigError if it is invalid."""
    patterns: list[Any] = list(given) if isinstance(given, Iterable) and not isinstance(given, str) else [given]
    if not all(isinstance(pattern, str) and pattern and pattern.isprintable() for pattern in patterns):
        raise ConfigError(
            f"local_tensors = {given!r:.80} is invalid. Pass names or patterns as text, such as ['head', '*.norm']."
        )
    if len("\n".join(patterns)) > PATTERNS_CHARACTERS_MAX:
        raise ConfigError(
            f"local_tensors has more than {PATTERNS_CHARACTERS_MAX} characters. Use patterns such as '*.norm' instead "
            "of listing every name."
        )
    return tuple(sorted(set(patterns)))


def as_settings(patterns: Iterable[str]) -> dict[str, str]:
    """Return the task settings that record these patterns."""
    text = "\n".join(patterns)
    return {PATTERNS_SETTING: text} if text else {}


def recorded_patterns(task_settings: Mapping[str, object]) -> tuple[str, ...]:
    """Return the patterns in the task settings of a run or an export."""
    return tuple(str(task_settings.get(PATTERNS_SETTING) or "").splitlines())


def missing_tensors(task_settings: Mapping[str, object]) -> str:
    """Name what the global parameters lack, as a part of a sentence. Empty if the run has no local tensors."""
    patterns = recorded_patterns(task_settings)
    return f"the tensors that stay at each site (local_tensors = {list(patterns)})" if patterns else ""
