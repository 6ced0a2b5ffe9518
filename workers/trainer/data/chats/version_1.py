"""The chat renderer of data version 1. Stored runs resume with its examples, so its output must never change.

Most templates have no generation markers, and many trim or rewrite messages, so searching for a reply's text is not
reliable. Instead the chat is rendered again with a placeholder in place of the reply: what differs is the reply.
"""

import re
from contextlib import suppress
from typing import Any, Final

from jinja2.sandbox import ImmutableSandboxedEnvironment

from isles.proto.errors import UsageError
from isles.workers.trainer.data.chats.template import DEFAULT_CHAT_TEMPLATE, TEMPLATE_DATE
from isles.workers.trainer.data.chats.tools import as_user, tool_use_as_text
from isles.workers.trainer.data.notes import Notes, RecordError
from isles.workers.trainer.data.records.layouts import Chat, Message, is_trained
from isles.workers.trainer.data.records.values import common_prefix

_MARK: Final = "islesplaceholder7f3a9c"
_USER: Final = {"role": "user", "content": "Hello"}
_REPLY: Final = {"role": "assistant", "content": "Hi"}
_PLACEHOLDER: Final = {"role": "assistant", "content": _MARK}

Span = tuple[int, int]


class ChatRenderer:
    """Applies the template of a transformers tokenizer, or the default template if `tokenizer` is None."""

    def __init__(self, tokenizer: Any, notes: Notes) -> None:
        self._tokenizer, self._notes = tokenizer, notes
        self._default = ImmutableSandboxedEnvironment().from_string(DEFAULT_CHAT_TEMPLATE)
        self._eos: str = getattr(tokenizer, "eos_token", None) or ""
        added = [] if tokenizer is None else [*tokenizer.get_added_vocab(), self._eos]
        special = sorted(filter(str.strip, added), key=len, reverse=True)
        self._special = re.compile("|".join(map(re.escape, special)) or "(?!)")
        try:
            history, prompt = self._apply([_USER], []), self._apply([_USER], [], is_prompt=True)
            _, reply, ending = self._apply([_USER, _PLACEHOLDER], []).partition(_MARK)
            if not reply:
                raise RecordError("it leaves out the reply")
        except RecordError as error:
            raise UsageError(
                f"The model's chat template cannot render a user message and a reply ({error}). "
                "Use a local copy of the model, and fix or remove its template."
            ) from error
        self._has_header = not history.startswith(prompt)
        self._ending = ending
        self._has_system = self._shows([{"role": "system", "content": _MARK}, _USER, _REPLY], [])

    @property
    def end_of_turn(self) -> str:
        """The special token with which the template ends a reply; empty if there is none."""
        token = self._special.search(self._ending)
        return token[0] if token else ""

    def render(self, chat: Chat, place: str) -> tuple[str, list[Span]]:
        """Return the text of a chat and the character ranges to train on.

        Raises:
            RecordError: If the template rejects the chat, or a reply cannot be located.
        """
        messages = [self._without_eos(message) for message in chat.messages]
        if chat.tools or any(message["role"] == "tool" or "tool_calls" in message for message in messages):
            with suppress(RecordError):
                if self._shows_tool_use(messages, chat.tools):
                    return self._render(messages, chat.tools, place)
            self._notes.add("Wrote tool use as plain text in", "chat", "the template does not render it", place)
            messages = tool_use_as_text(messages, chat.tools)
        return self._render(messages, [], place)

    def _without_eos(self, message: Message) -> Message:
        content = message["content"].rstrip()
        if self._eos and message["role"] == "assistant" and content.endswith(self._eos):
            return {**message, "content": content.removesuffix(self._eos)}
        return message

    def _apply(self, messages: list[Message], tools: list[Any], *, is_prompt: bool = False) -> str:
        if self._tokenizer is None:
            return self._default.render(messages=messages, add_generation_prompt=is_prompt)
        try:
            template = DEFAULT_CHAT_TEMPLATE
            if self._tokenizer.chat_template:
                template = re.sub(
                    r"""strftime_now\(\s*(["'])(.*?)\1\s*\)""",
                    lambda call: repr(TEMPLATE_DATE.strftime(call[2])),
                    self._tokenizer.get_chat_template(tools=tools or None),
                )
            text: str = self._tokenizer.apply_chat_template(
                messages, tools=tools or None, chat_template=template, add_generation_prompt=is_prompt, tokenize=False
            )
        except Exception as error:  # a template is a program and can raise anything
            raise RecordError(f"rejected by the chat template: {error!s:.200}") from error
        return text

    def _shows(self, messages: list[Message], tools: list[Any]) -> bool:
        with suppress(RecordError):
            return _MARK in self._apply(messages, tools)
        return False

    def _shows_tool_use(self, messages: list[Message], tools: list[Any]) -> bool:
        """Return whether the template renders every tool definition, call and result of this chat."""
        marks: list[str] = []

        def mark() -> str:
            marks.append(f"{_MARK}{len(marks)}x")
            return marks[-1]

        def renamed(item: Any) -> Any:
            return {**item, "function": {**item["function"], "name": mark()}}

        probe = [dict(message) for message in messages if self._has_system or message["role"] != "system"]
        for message in probe:
            if message["role"] == "tool":
                message["content"] = mark()
            if "tool_calls" in message:
                message["tool_calls"] = list(map(renamed, message["tool_calls"]))
        text = self._apply(probe, list(map(renamed, tools)))
        return all(name in text for name in marks)

    def _render(self, messages: list[Message], tools: list[Any], place: str) -> tuple[str, list[Span]]:
        if not self._has_system and any(message["role"] == "system" for message in messages):
            self._notes.add("Moved the system prompt to the user turn in", "chat", "no system role in template", place)
            messages = as_user(messages, "system", "{}")
        text = self._apply(messages, tools)
        spans = [self._span(text, messages, tools, index) for index, turn in enumerate(messages) if is_trained(turn)]
        parts = (
            turn.get(key) for turn in messages if turn["role"] != "tool" for key in ("content", "reasoning_content")
        )
        if any(isinstance(part, str) and part.strip() not in text for part in parts):
            self._notes.add("Changed the text of", "chat", "the template rewrites or drops part of a message", place)
        if spans and is_trained(messages[-1]) and not self._special.search(self._ending):
            text += self._eos  # without an end-of-turn token, the model would never learn to stop
            spans[-1] = (spans[-1][0], len(text))
        return text, spans

    def _span(self, text: str, messages: list[Message], tools: list[Any], index: int) -> Span:
        """Locate one reply, from the end of its header to the end of its end-of-turn token."""
        prompt = self._apply(messages[:index], tools, is_prompt=True) if index else ""
        follows_prompt = bool(prompt) and text.startswith(prompt)
        with suppress(RecordError, ValueError):
            before, after = self._apply([*messages[:index], _PLACEHOLDER, *messages[index + 1 :]], tools).split(_MARK)
            rest = after[self._turn_end(after) :]
            if follows_prompt and self._has_header:
                before = prompt
            elif not text.startswith(before):
                before = before.rstrip()
            start, end = len(before), len(text) - len(rest)
            limit = self._result_start(messages, tools, index + 1) or end
            if text.startswith(before) and text.endswith(rest) and start < end <= limit:
                return start, end
        # The placeholder changed other turns, as it does when a tool result is rendered as part of its call.
        through = self._apply(messages[: index + 1], tools).rstrip()
        if follows_prompt and text.startswith(through) and len(prompt) < len(through):
            return len(prompt), len(through)
        raise RecordError("cannot locate the assistant's reply in the output of the chat template")

    def _result_start(self, messages: list[Message], tools: list[Any], index: int) -> int | None:
        """Return where a message's content is rendered, if that message is a tool result."""
        if index == len(messages) or messages[index]["role"] != "tool":
            return None
        result = {**messages[index], "content": _MARK}
        return self._apply([*messages[:index], result, *messages[index + 1 :]], tools).index(_MARK)

    def _turn_end(self, after: str) -> int:
        """Return how many characters of the text after a reply belong to its end of turn."""
        shared = common_prefix(after, self._ending)
        end = 0
        for token in self._special.finditer(shared):
            end = token.end()
            if token[0] == self._eos or not self._has_header:  # some templates always append the next header
                break
        if not end and self._special.search(self._ending) and (other := self._special.match(after)):
            return other.end()  # the last turn ends with a different token than earlier turns
        return end or len(shared)
