"""The rule for what may leave a machine of a script's configs and command line. Pure.

No rule can tell a password from another word. So a text is sent only if it is a number, or a word of the script's code.
"""

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from typing import Any, Final, NamedTuple

from isles.proto.config.credentials import REDACTED, is_secret_argument

NUMBER: Final = re.compile(r"[-+]?\d+\.?\d*[eE][-+]?\d{1,3}")
"""PyYAML reads `3e-4` as text."""
NAME: Final = re.compile(r"(--?[A-Za-z][\w.-]*)(?:=|$)|(\+*[A-Za-z][\w./-]*)=(?=[^=])")
"""Starts an argument: an option, or an assignment such as Hydra's."""


class Word(NamedTuple):
    """A word of a command line."""

    name: str
    """The option or the key that it begins with, if any."""
    value: str
    """The rest, which is `REDACTED` unless it is harmless."""


def words_of(code: Iterable[str]) -> set[str]:
    return {word for text in code for word in re.findall(r"\w+", text)}


def shown_value(value: Any, known: AbstractSet[str]) -> str:
    """Return a value as text if it is harmless, and otherwise `REDACTED`."""
    if isinstance(value, list):
        return f"[{', '.join(shown_value(one, known) for one in value)}]"
    is_safe = not value or isinstance(value, int | float) or str(value) in known or NUMBER.fullmatch(str(value))
    return str(value) if is_safe else REDACTED


def shown_words(arguments: Sequence[str], known: AbstractSet[str]) -> Iterator[Word]:
    """Yield the harmless part of each argument."""
    name, awaits_value = "", False
    for word in arguments:
        match = NAME.match(word)
        awaits_secret = awaits_value and is_secret_argument(name) and not word.startswith("--")
        is_named = match is not None and not awaits_secret and _is_name(match[1] or match[2], known)
        if match and is_named:
            name, word = match[1] or match[2], word[match.end() :]  # noqa: PLW2901
        awaits_value = is_named and not word
        is_secret = word and is_secret_argument(f"{name}={word}")
        is_harmless = not is_secret and REDACTED not in shown_value(_parsed(word), known)
        yield Word(name if is_named else "", word if is_harmless else REDACTED)


def _is_name(name: str, known: AbstractSet[str]) -> bool:
    """Tell a name from the start of a value, as in `-pSECRET` or `--login clerk=SECRET`."""
    return name.startswith("--") or all(len(word) == 1 or word in known for word in re.findall(r"\w+", name))


def _parsed(word: str) -> Any:
    """Read an argument as a config would hold it: a number, a switch, a list of those, or else text."""
    with suppress(ValueError, RecursionError):
        return json.loads(f"[{word.lower()}]") if '"' not in word else word
    return word
