"""Find out how a chat template writes reasoning, and keep the reasoning of replies where the template drops it."""

import re
from typing import Any, Final

from isles.workers.trainer.data.chats.markup import Markup
from isles.workers.trainer.data.chats.template import MARK, OTHER_MARK, PLACEHOLDER, USER, Template, Warn, between
from isles.workers.trainer.data.chats.tools import ToolSyntax
from isles.workers.trainer.data.records.layouts import Message

FIELDS: Final = ("reasoning_content", "reasoning")
"""Message keys that templates read. transformers copies the first to `thinking`."""

SWITCHES: Final = (("enable_thinking", False, True), ("thinking", False, True), ("reasoning_effort", "none", "high"))
"""Template arguments that turn reasoning off and on. One is passed only if the template's default equals off."""

_OPEN, _CLOSE = "<think>", "</think>"
_BLOCK: Final = re.compile(f"{_OPEN}.*?{_CLOSE}\n*", re.DOTALL)


class ReasoningSyntax:
    """The reasoning syntax of one template: its own where it has one, and otherwise `<think>` tags in the reply.

    Attributes:
        switch: The template argument that turns reasoning on. Empty if it is on by default.
    """

    def __init__(self, template: Template, markup: Markup, tools: ToolSyntax) -> None:
        self._template, self._markup, self._tools = template, markup, tools
        self._knows_tags = _OPEN in template.source or _CLOSE in template.source
        self._field, self._opener, self._closer = "", f"{_OPEN}\n", f"\n{_CLOSE}\n\n"
        self.switch: dict[str, Any] = next(
            ({name: on} for name, off, on in SWITCHES if self._is_off(name, off, on)), {}
        )
        replies = [PLACEHOLDER, tools.probe[1]] if tools.has_calls else [PLACEHOLDER]
        for reply in replies:
            self._field = self._field or next((field for field in FIELDS if self._learn(field, reply)), "")
        self._is_hidden = [OTHER_MARK not in self._show(self._joined(reply, OTHER_MARK, MARK)) for reply in replies]
        self._rejects_text_with_call = not self._show(self._joined(replies[-1], OTHER_MARK, MARK))
        if self._rejects_text_with_call:
            self._is_hidden[-1] = OTHER_MARK not in self._show(self._joined(replies[-1], OTHER_MARK, ""))

    def split(self, reply: Message) -> tuple[str, str]:
        """Return the reasoning of a reply, from its field or from `<think>` tags, and the rest of its text."""
        inline, close, answer = reply["content"].partition(_CLOSE)
        # The opening tag is missing from replies that a model generated after a prompt that ends with it.
        if not close or not (inline.lstrip().startswith(_OPEN) or (self._knows_tags and _OPEN not in inline)):
            inline, answer = "", reply["content"]
        else:
            inline, answer = inline.lstrip().removeprefix(_OPEN), answer.lstrip("\n")
        parts = (str(reply.get("reasoning_content") or "").strip(), inline.strip())
        return "\n\n".join(dict.fromkeys(filter(None, parts))), answer

    def adapt(self, reply: Message, warn: Warn) -> Message:
        """Return a reply with its reasoning where the template reads it."""
        reasoning, answer = self.split(reply)
        if answer != reply["content"] and _OPEN not in reply["content"]:
            warn(
                f"Took the text before {_CLOSE} for reasoning in", f"the reply has no {_OPEN}; add one if that is right"
            )
        if not self._field and not str(reply.get("reasoning_content") or "").strip():
            return reply
        if not self._field and not self._knows_tags:
            warn("Wrote the reasoning in <think> tags in", "the template has no syntax for it")
        if reasoning and answer.strip() and reply.get("tool_calls") and self._rejects_text_with_call:
            warn("Added the text of a tool call to its reasoning in", "the template takes only one of them")
            reasoning, answer = f"{reasoning}\n\n{answer}", ""
        return self._joined(reply, reasoning, answer)

    def complete(self, prompt: str, written: str, reply: Message, *, follows_prompt: bool) -> str:
        """Return the text that continues the prompt, with the reply's reasoning in one closed block.

        Args:
            prompt: The prompt of inference, which may open a reasoning block.
            written: What the template wrote for the reply.
            reply: The message, as `adapt` returned it.
            follows_prompt: Whether the template wrote it directly after the whole prompt.
        """
        reasoning, answer = self.split(reply)
        opener, closer = self._opener.strip(), self._closer.strip()
        is_open = bool(opener) and prompt.rstrip().endswith(opener)
        if reasoning and not self._field and reply.get("tool_calls") and (inline := _BLOCK.search(written)):
            # Some templates write a message's text, and so its reasoning, after the calls or after an empty block.
            before = written[: inline.start()]
            if before.strip() == closer or reply["tool_calls"][0]["function"]["name"] in before:
                written = inline[0] + before.lstrip().removeprefix(closer) + written[inline.end() :]
        if is_open and not follows_prompt and written.lstrip().startswith(opener):
            written = written.lstrip().removeprefix(opener).lstrip("\n")
        is_hidden = self._is_hidden[-1 if reply.get("tool_calls") else 0]
        if reasoning and is_hidden and written.count(reasoning) <= answer.count(reasoning):
            if not is_open and opener and written.lstrip().startswith(opener):
                written = written.lstrip().removeprefix(opener)
            block = ("" if is_open else self._opener) + reasoning
        elif not reasoning and is_open and not follows_prompt:
            block = ""
        else:
            return written
        return block + (written if written.lstrip().startswith(closer) else self._closer + written.lstrip("\n"))

    def is_closed(self, prompt: str) -> bool:
        """Return whether a prompt ends with a closed reasoning block, after which a model cannot reason."""
        return bool(self._closer.strip()) and prompt.rstrip().endswith(self._closer.strip())

    def _joined(self, reply: Message, reasoning: str, answer: str) -> Message:
        rest = {key: value for key, value in reply.items() if key != "reasoning_content"}
        if not reasoning:
            return {**rest, "content": answer}
        if self._field:
            return {**rest, "content": answer, "reasoning_content": reasoning, self._field: reasoning}
        return {**rest, "content": self._opener + reasoning + self._closer + answer}

    def _show(self, reply: Message) -> str:
        return self._template.probe([USER, reply], self._tools.probe_tools, **self.switch)

    def _is_off(self, name: str, off: object, on: object) -> bool:
        def show(**options: Any) -> tuple[str, str]:
            reply = {**PLACEHOLDER, **dict.fromkeys(FIELDS, OTHER_MARK)}
            probe = self._template.probe
            return probe([USER], [], is_prompt=True, **options), probe([USER, reply], [], **options)

        if name not in self._template.source or (isinstance(off, str) and show(**{name: MARK}) == show()):
            return False  # a template that ignores unknown values may not know `off` either
        return show() == show(**{name: off}) != (enabled := show(**{name: on})) and all(enabled)

    def _learn(self, field: str, reply: Message) -> bool:
        """Record the text around the reasoning, and return whether the template renders this field of this reply."""
        text, without = self._show({**reply, field: OTHER_MARK}), self._show(reply)
        before, found, after = text.partition(OTHER_MARK)
        if not found:
            return False
        header = before.rpartition(USER["content"])[2]
        starts = [
            match.start() for pattern in (self._markup.tag, re.compile(r"\S+")) for match in pattern.finditer(header)
        ]
        self._opener = header[max(starts, default=0) :]
        if reply.get("tool_calls"):
            self._closer = after.removesuffix(without[self._markup.shared(text, without) :])
        else:
            self._closer = between(text, OTHER_MARK, MARK)
        return True
