"""Work out, for one reply, the prompt that inference gives the model and the text that the model must generate.

Most templates have no generation markers, and many write a reply differently once it is history. So each reply is
rendered as the last message, and compared with the generation prompt of the messages before it.
"""

from contextlib import suppress
from dataclasses import dataclass
from itertools import combinations, product
from typing import Any

from isles.workers.trainer.data.chats.markup import Markup, Stop, common_length
from isles.workers.trainer.data.chats.reasoning import ReasoningSyntax
from isles.workers.trainer.data.chats.template import (
    MARK,
    OTHER_MARK,
    PLACEHOLDER,
    REPLY,
    USER,
    Template,
    Warn,
    between,
)
from isles.workers.trainer.data.chats.tools import ToolSyntax
from isles.workers.trainer.data.notes import RecordError
from isles.workers.trainer.data.records.layouts import Message


@dataclass(frozen=True)
class Generation:
    """One call of `generate()`: its prompt, its output up to the stop token, and what the template writes after it."""

    prompt: str
    output: str
    rest: str
    stop: Stop


class ReplyFormat:
    """The conventions of one template, learned by rendering short chats.

    Raises:
        RecordError: If the template cannot render a user message and a reply.
    """

    def __init__(self, template: Template, markup: Markup) -> None:
        self._template, self._markup = template, markup
        history, prompt = template.apply([USER], []), template.apply([USER], [], is_prompt=True)
        _, reply, ending = template.apply([USER, PLACEHOLDER], []).partition(MARK)
        if not reply or USER["content"] not in prompt:
            raise RecordError(f"it leaves out the {'user message' if reply else 'reply'}")
        later = template.probe([USER, PLACEHOLDER, {**USER, "content": OTHER_MARK}, REPLY], [])
        following = between(later, MARK, OTHER_MARK)
        self.stop = markup.reply_stop(ending, following, prompt[markup.shared(history, prompt) :])
        self.tools = ToolSyntax(template, markup, self.stop)
        self.reasoning = ReasoningSyntax(template, markup, self.tools)
        self._starts = {is_reasoning: self._learn_start(is_reasoning) for is_reasoning in (False, True)}
        self._rewrites: dict[tuple[str, str], None] = {}
        chats = [[USER, PLACEHOLDER], *([self.tools.probe] if self.tools.has_calls else [])]
        for is_reasoning in (False, True) if self.reasoning.switch else (False,):
            for chat, tools in product(chats, ([], self.tools.probe_tools)):
                with suppress(RecordError):
                    self._learn_rewrites(chat, tools, is_reasoning)

    def generation(self, messages: list[Message], tools: list[Any], is_reasoning: bool, warn: Warn) -> Generation:
        """Return how the last of the messages is generated; with `is_reasoning`, with reasoning switched on.

        Raises:
            RecordError: If the template rejects the messages, or the reply cannot be located.
        """
        *history, reply = messages
        options = self._options(is_reasoning)
        text = self._template.apply(messages, tools, **options)
        prompt = self._template.apply(history, tools, is_prompt=True, **options) if history else ""
        follows_prompt = bool(history) and text.startswith(prompt)
        start = len(prompt) if follows_prompt else self._start(text, prompt, history, tools, is_reasoning)
        reasoning = self.reasoning.split(reply)[0]
        if not history:
            prompt = text[:start]
        elif not follows_prompt and reasoning and reasoning in text[start:] and self.reasoning.is_closed(prompt):
            warn("Trained reasoning that inference will not produce in", "the generation prompt closes its block")
            prompt = text[:start]
        stop = self.tools.stop if reply.get("tool_calls") else self.stop
        written = self.reasoning.complete(prompt, text[start:], reply, follows_prompt=follows_prompt)
        return Generation(prompt, *stop.cut(written), stop)

    def continuation(self, earlier: Generation, prompt: str) -> str | None:
        """Return what a later prompt adds to a generation, or None if it changes more than the markup of replies."""
        text = earlier.prompt + earlier.output
        while (size := common_length(text, prompt)) < len(text):
            places = (
                (start + len(old), start + len(new))
                for old, new in self._rewrites
                for start in range(size, max(0, size - max(len(old), len(new))) - 1, -1)
                if text.startswith(old, start) and prompt.startswith(new, start)
            )
            if (ends := next(places, None)) is None:
                return None
            text, prompt = text[ends[0] :], prompt[ends[1] :]
        return prompt[size:]

    def _options(self, is_reasoning: bool) -> dict[str, Any]:
        return self.reasoning.switch if is_reasoning else {}

    def _learn_start(self, is_reasoning: bool) -> tuple[str, str, int]:
        """Return what only the prompt has, what only the reply has before its text, and the size of its header."""
        options = self._options(is_reasoning)
        prompt = self._template.probe([USER], [], is_prompt=True, **options)
        before = self._template.probe([USER, PLACEHOLDER], [], **options).partition(MARK)[0]
        size, header = self._markup.shared(prompt, before), before.rpartition(USER["content"])[2]
        if size < self._markup.shared(prompt, self._template.probe([USER], [], **options)):
            return "", "", len(header)  # the two differ in the user's message already
        return prompt[size:], before[size:], len(header)

    def _start(self, text: str, prompt: str, history: list[Message], tools: list[Any], is_reasoning: bool) -> int:
        """Locate the last reply in a text that does not begin with its prompt."""
        prefill, lead, header_size = self._starts[is_reasoning]
        if prefill and prompt[(size := self._markup.shared(prompt, text)) :] == prefill:
            return size
        marked = self._template.apply([*history, PLACEHOLDER], tools, **self._options(is_reasoning))
        before, found, _ = marked.partition(MARK)
        start = self._markup.shared(before.removesuffix(lead), text)
        if not found or len(before) - start > header_size:
            raise RecordError("cannot locate the assistant's reply in the output of the chat template")
        return start

    def _learn_rewrites(self, chat: list[Message], tools: list[Any], is_reasoning: bool) -> None:
        """Record how the markup before and after the reply `chat[1]` changes as the chat goes on."""
        generated = self.generation(chat[:2], tools, is_reasoning, lambda *_: None)
        later = [chat, [*chat, REPLY, USER]] if chat[2:] else [[*chat, USER]]
        prompts = [self._template.probe(one, tools, is_prompt=True, **self._options(is_reasoning)) for one in later]
        forms = [text.partition(MARK) for text in (generated.prompt + generated.output, *prompts) if MARK in text]
        for (old, _, _), (new, _, _) in combinations(forms, 2):
            if old != new:
                size = self._markup.shared(old, new)
                self._rewrites[old[size:], new[size:]] = None
        for _, _, following in forms[1:]:
            ending = forms[0][2]
            if (size := self._markup.shared(ending, following)) < len(ending):
                token = None if generated.stop.suffix else self._markup.token.match(following, size)
                self._rewrites[ending[size:], token[0] if token else ""] = None
