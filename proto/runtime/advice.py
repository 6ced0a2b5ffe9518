"""Messages that carry their advised commands as values, so that each process shows them in its own form. Pure.

Under Compose, the user's shell has no `isles`, and the variables have other names.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

Parts = Sequence[str | Sequence[str]]
"""Pieces of text, and commands as their words after `isles`."""
PARTS_FIELD: Final = "text_parts"
"""The field of a JSON log line that has the parts of its `text`, if that is an `Advice`."""


class Forms(NamedTuple):
    """How the reader of a process's messages runs commands and gives settings. Both are empty outside Compose."""

    commands: Mapping[str, str] = {}
    """The first words of a command after `isles` -> what to type in place of `isles` and those words."""
    sources: Mapping[str, str] = {}
    """A variable of isles -> the flag or variable from which it was filled."""


_forms = [Forms()]


@contextmanager
def shown_with(forms: Forms) -> Iterator[None]:
    """Use these forms in the whole process. Like a locale, they are chosen once by the entry point."""
    _forms.append(forms)
    try:
        yield
    finally:
        _forms.pop()


class Advice(str):
    """A text with commands, in this process's forms.

    `+`, `str`, errors, log events and the broker's messages keep its `parts`, so that another process can show it in
    other forms. An f-string keeps only the text, which is right for a command that belongs on this machine.
    """

    __slots__ = ("parts",)
    parts: Parts

    @classmethod
    def of(cls, parts: object) -> Advice:
        """Build a text from parts, which may come from a peer. Raises ValueError if they are malformed."""
        if not isinstance(parts, list | tuple) or not all(isinstance(one, str) or _is_words(one) for one in parts):
            raise ValueError("must be a list of texts and commands")
        advice = cls(_render(parts, _forms[-1].commands))
        advice.parts = tuple(parts)
        return advice

    @property
    def plain(self) -> str:
        """The text outside Compose. Limits and filters apply to this, so that they are the same in all processes."""
        return _render(self.parts, {})

    def __str__(self) -> Advice:
        return Advice.of(self.parts)  # anew, because a constant is built before the forms are chosen

    def __add__(self, other: str) -> Advice:
        return Advice.of((*self.parts, *(other.parts if isinstance(other, Advice) else [other])))

    def __radd__(self, other: str) -> Advice:
        return Advice.of((other, *self.parts))


def advised(*words: object) -> str:
    """Return the command `isles WORDS` in backticks, for a message. Quote any word that a shell would split."""
    return Advice.of([tuple(map(str, words))])


def variable_source(variable: str) -> str:
    """Name the place where the user has set a variable of isles."""
    return _forms[-1].sources.get(variable, f"the variable {variable}")


def filtered(text: str, change: Callable[[str], str]) -> str:
    """Apply a filter, such as redaction, to a text. An `Advice` that needs no change keeps its commands."""
    return text if isinstance(text, Advice) and change(text.plain) == text.plain else change(text)


def truncated(text: str, length_max: int) -> str:
    return filtered(text, lambda one: one[:length_max])


def _is_words(part: object) -> bool:
    return isinstance(part, list | tuple) and all(isinstance(word, str) for word in part)


def _render(parts: Parts, commands: Mapping[str, str]) -> str:
    return "".join(part if isinstance(part, str) else f"`{_command_line(part, commands)}`" for part in parts)


def _command_line(words: Sequence[str], commands: Mapping[str, str]) -> str:
    known = (start for start in commands if list(words[: start.count(" ") + 1]) == start.split())
    start = max(known, key=len, default="")
    return " ".join([commands.get(start, "isles"), *words[len(start.split()) :]])
