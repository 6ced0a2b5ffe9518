"""Find the tokens at which generation stops, from the text that a chat template writes around its messages."""

import re
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import takewhile
from typing import Final

TAG_CHARS_MAX: Final = 64
"""How far to look for the ends of a tag. The longest in published templates have about 30 characters."""


@dataclass(frozen=True)
class Stop:
    """How a kind of reply ends.

    Attributes:
        token: The token that stops generation. Empty if neither the template nor the tokenizer has one.
        suffix: Text to append, ending with the token, if the template does not write the token after the last reply.
        repeats: How often the template writes the token again, in text that it appends to every chat.
    """

    token: str
    suffix: str = ""
    repeats: int = 0

    def cut(self, written: str) -> tuple[str, str]:
        """Split what the template wrote for a last reply into the generated text and what follows it."""
        if self.suffix or not self.token or self.token not in written:
            return written + (self.suffix or self.token), ""
        end = len(written.rsplit(self.token, 1 + self.repeats)[0]) + len(self.token)
        return written[:end], written[end:]


class Markup:
    """The added and special tokens of a tokenizer, as they appear in rendered text."""

    def __init__(self, tokens: Iterable[str], eos: str) -> None:
        self.eos = eos
        pattern = "|".join(map(re.escape, sorted(filter(str.strip, tokens), key=len, reverse=True))) or "(?!)"
        self.token = re.compile(pattern)
        self.tag = re.compile(rf"{pattern}|<[^<>\s]+>")

    def shared(self, first: str, second: str) -> int:
        """Return the length of the common prefix of two texts, without a part of a token or tag at its end."""
        size = common_length(first, second)
        if size == min(len(first), len(second)):
            return size
        window = max(0, size - TAG_CHARS_MAX), size + TAG_CHARS_MAX
        tags = (tag for text in (first, second) for tag in self.tag.finditer(text, *window))
        return min((tag.start() for tag in tags if tag.start() < size < tag.end()), default=size)

    def reply_stop(self, ending: str, between: str, header: str) -> Stop:
        """Decide how replies end.

        Args:
            ending: What follows the text of the last reply.
            between: What stands between the text of an earlier reply and that of the next user message.
            header: What the generation prompt adds. If it is empty, `ending` may include the next reply's header.
        """
        always = self.token.findall(ending[: self.shared(ending, between)])
        if tokens := always or self.token.findall(ending):
            closing = list(takewhile(lambda token: header and token not in header, tokens)) or tokens[:1]
            stop = self.eos if self.eos in closing or (self.eos in tokens and not header) else closing[-1]
            return Stop(stop, repeats=ending.count(stop) - 1)
        return self._next_role(ending, between) or Stop(self.eos, self.eos)

    def call_stop(self, ending: str, between: str, separator: str, reply: Stop) -> Stop:
        """Decide how tool calls end.

        Args:
            ending: What follows the function's name if the call is the last message.
            between: What stands between the function's name and the result.
            separator: What stands between the names of two calls in one message.
            reply: How replies end.
        """
        tokens = self.token.findall(ending)
        if reply.token in tokens:
            return Stop(reply.token, repeats=reply.repeats)
        last = tokens[-1] if tokens and ending.rstrip().endswith(tokens[-1]) else ""
        if last and last not in separator:
            return Stop(last)
        return self._next_role(ending, between) or (Stop(last) if last else Stop(self.eos, self.eos))

    def _next_role(self, ending: str, between: str) -> Stop | None:
        """Return the token that opens the next message, if it directly follows the reply."""
        following = between.removeprefix(ending)
        token = self.token.match(following, len(following) - len(following.lstrip()))
        return Stop(token[0], following[: token.end()]) if token else None


def common_length(first: str, second: str) -> int:
    """Return the length of the common prefix of two texts."""
    if second.startswith(first):
        return len(first)
    return bisect_left(range(len(first)), True, key=lambda last: not second.startswith(first[: last + 1]))
