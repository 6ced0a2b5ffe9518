"""Turn chats into examples in which each reply follows its generation prompt and ends with a stop token."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final

from isles.proto.errors import UsageError
from isles.workers.trainer.data.chats.markup import Markup
from isles.workers.trainer.data.chats.replies import Generation, ReplyFormat
from isles.workers.trainer.data.chats.template import (
    DEFAULT_CHAT_TEMPLATE,
    MARK,
    REPLY,
    USER,
    Template,
    Warn,
    has_tool_template,
    read_chat_template,
)
from isles.workers.trainer.data.chats.tools import as_user, is_tool_use
from isles.workers.trainer.data.chats.version_1 import ChatRenderer
from isles.workers.trainer.data.encoder import special_tokens
from isles.workers.trainer.data.notes import RecordError
from isles.workers.trainer.data.records.layouts import Chat, Message, is_trained

__all__ = ["CHAT_LAYOUTS", "DEFAULT_CHAT_TEMPLATE", "ChatExamples", "ChatRenderer", "Example", "read_chat_template"]

CHAT_LAYOUTS: Final = frozenset({"instruction", "messages", "sharegpt"})
"""Layouts whose examples are rendered through the chat template."""


@dataclass
class Example:
    """A text, the character ranges to train on, and the stop token that ends each of them."""

    text: str
    spans: list[tuple[int, int]] = field(default_factory=list)
    stops: list[str] = field(default_factory=list)


class ChatExamples:
    """Applies the template of a transformers tokenizer, or the default template if it has none or is None.

    Args:
        tokenizer: Supplies the template and the special tokens.
        path: The file that the template came from, for error messages.
        for_tools: Use the tokenizer's separate template for tool use. Otherwise it is chosen for each chat.

    Raises:
        UsageError: If the template cannot render a user message and a reply.
    """

    def __init__(self, tokenizer: Any, path: str = "", *, for_tools: bool = False) -> None:
        self._tokenizer = tokenizer
        self._has_tool_template = has_tool_template(tokenizer) and not for_tools
        template = Template(tokenizer, for_tools=for_tools)
        self._markup = Markup(special_tokens(tokenizer), getattr(tokenizer, "eos_token", None) or "")
        try:
            self._format = ReplyFormat(template, self._markup)
        except RecordError as error:
            subject = f"The chat template {path}" if path else "The model's chat template"
            remedy = "Fix the file." if path else "Pass another with --chat-template."
            raise UsageError(f"{subject} cannot render a user message and a reply ({error}). {remedy}") from error
        system = {"role": "system", "content": MARK}
        with_system = template.probe([system, USER], [], is_prompt=True)
        self._has_system = MARK in with_system
        self.default_system_prompt = _default_prompt(with_system, template.probe([USER], [], is_prompt=True), tokenizer)
        """What the template puts in the place of a missing system message."""
        self._has_later_system = MARK in template.probe([USER, REPLY, system, USER], [], is_prompt=True)

    @property
    def end_of_turn(self) -> str:
        """The token that ends a reply without tool calls; empty if there is none."""
        return self._format.stop.token

    def with_system_prompt(self, text: str, messages: list[Message]) -> list[Message]:
        """Put a system prompt before messages, where training would have put it."""
        if text == self.default_system_prompt:  # a template may lay out its own in another way
            return messages
        return self._adapt(Chat([{"role": "system", "content": text}, *messages], []), lambda *_: None)[0]

    def render(self, chat: Chat, warn: Warn) -> Iterator[Example]:
        """Yield the examples of a chat, which together train each reply once.

        There are several only if the template removes or moves text, such as reasoning, when the chat goes on.

        Raises:
            RecordError: If the template rejects the chat, or a reply cannot be located.
        """
        if self._has_tool_template and (chat.tools or any(map(is_tool_use, chat.messages))):
            yield from self._for_tools.render(chat, warn)
            return
        example, earlier = Example(""), None
        for generation in self._generations(chat, warn):
            added = self._format.continuation(earlier, generation.prompt) if earlier else generation.prompt
            if earlier and added is None:
                example.text += earlier.rest
                yield example
                warn("Made several examples of", "the template drops or moves earlier text, such as reasoning")
                example = Example("")
            example.text += generation.prompt if added is None else added
            example.spans.append((len(example.text), len(example.text) + len(generation.output)))
            example.stops.append(generation.stop.token)
            example.text += generation.output
            earlier = generation
        if earlier is None:
            raise RecordError("no reply after a user message")
        example.text += earlier.rest
        yield example

    @cached_property
    def _for_tools(self) -> ChatExamples:
        return ChatExamples(self._tokenizer, for_tools=True)

    def _generations(self, chat: Chat, warn: Warn) -> Iterator[Generation]:
        messages, tools = self._adapt(chat, warn)
        trained = [index for index, message in enumerate(messages) if message.pop("weight", 0)]
        is_reasoning = any(self._format.reasoning.split(messages[index])[0] for index in trained)
        for name, value in self._format.reasoning.switch.items() if is_reasoning else ():
            warn(f"Set {name}={value!r} for", "reasoning is off by default; pass the same at inference")
        checked = 0
        for index in trained:
            try:
                generation = self._format.generation(messages[: index + 1], tools, is_reasoning, warn)
            except RecordError:
                if any(message["role"] == "user" for message in messages[:index]) or index == trained[-1]:
                    raise
                warn("Did not train the opening reply of", "the template needs a user message first")
                continue
            self._check(generation, messages[checked:index], messages[index], warn)
            checked = index + 1
            yield generation

    def _adapt(self, chat: Chat, warn: Warn) -> tuple[list[Message], list[Any]]:
        """Put a chat into the form that the template accepts. Only trained replies have a nonzero `weight` in it."""
        messages = []
        for message in chat.messages:
            turn = {key: value for key, value in message.items() if key != "weight"}
            if message["role"] == "assistant":
                turn = {**turn, "content": self._without_stop(turn["content"]), "weight": int(is_trained(message))}
                if message.get("reasoning_content") and message.get("weight") != 0 and not turn["weight"]:
                    warn("Did not train a reply of", "it has reasoning but no answer or tool call")
                turn = self._format.reasoning.adapt(turn, warn)
            messages.append(turn)
        messages, tools = self._format.tools.adapt(messages, chat.tools, warn)
        kept = int(self._has_system)
        if not (self._has_system and self._has_later_system) and any(
            one["role"] == "system" for one in messages[kept:]
        ):
            reason = "the template takes one only at the start" if kept else "no system role in template"
            warn("Moved the system prompt to the user turn in", reason)
            kept = int(self._has_system and messages[0]["role"] == "system")
            messages = [*messages[:kept], *as_user(messages[kept:], "system", "{}")]
        return messages, tools

    def _without_stop(self, content: str) -> str:
        for token in filter(None, (self._markup.eos, self.end_of_turn)):
            if content.rstrip().endswith(token):
                content = content.rstrip().removesuffix(token)
        return content

    def _check(self, generation: Generation, context: list[Message], reply: Message, warn: Warn) -> None:
        """Warn about what a generation lacks, given the messages since the previous one."""
        output, stop = generation.output, generation.stop
        reasoning, answer = self._format.reasoning.split(reply)
        if not all(_has(output, call["function"]["name"]) for call in reply.get("tool_calls", ())):
            raise RecordError("the chat template leaves out a tool call")
        if not _has(output, reasoning):
            warn("Changed the reasoning of", "the template rewrites or drops it")
        texts = (
            self._format.reasoning.split(one)[1] if one["role"] == "assistant" else one["content"] for one in context
        )
        if not _has(output, answer) or not all(_has(generation.prompt, text) for text in texts):
            warn("Changed the text of", "the template rewrites or drops part of a message")
        if not stop.token and self._tokenizer is not None:
            warn("Trained no stop token in", "the template has none and the tokenizer has no EOS")
        if stop.token and stop.suffix == self._markup.eos:
            warn("Added EOS to the replies of", "the template ends them with no special token of this tokenizer")
        if stop.token and any(token in reasoning + answer for token in {stop.token, self._markup.eos} - {""}):
            warn("Found a stop token inside a reply of", "generation will end there; remove it from the data")


def _default_prompt(with_system: str, without: str, tokenizer: Any) -> str:
    """Compare a probe whose system message is `MARK` with one that has none."""
    before, found, after = with_system.partition(MARK)
    if not found or not without.startswith(before):
        return ""
    rest = without[len(before) :]
    if rest.endswith(after):
        return rest.removesuffix(after).strip()
    # Some templates add text only to a given system message. The default then ends at the next special token.
    text = rest[: min((rest.index(token) for token in special_tokens(tokenizer) if token in rest), default=0)].strip()
    return "" if USER["content"] in text or text in with_system else text


def _has(rendered: str, text: str) -> bool:
    """Return whether a text was rendered, as it is or as a JSON string."""
    return text.strip() in rendered or json.dumps(text.strip(), ensure_ascii=False)[1:-1] in rendered
