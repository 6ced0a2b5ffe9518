"""Build the examples of an encoder-decoder model. Each is stored as its untrained prompt and its trained completion."""

import copy
from collections.abc import Iterator
from functools import cached_property, partial
from typing import Any

import numpy as np

from isles.proto.errors import UsageError
from isles.workers.trainer.data.encoder import PIECE_CHARS, Ids
from isles.workers.trainer.data.lookahead import Step
from isles.workers.trainer.data.notes import RecordError, UnwantedError
from isles.workers.trainer.data.records.content import Chat, Completion, Content
from isles.workers.trainer.data.text import TOKEN_CHARS_MAX, TextBuilder


def target_language(tokenizer: Any) -> str:
    """Return the language that a multilingual tokenizer marks completions with. Raises UsageError if it is not set."""
    language = getattr(tokenizer, "tgt_lang", "")
    if language is None:
        raise UsageError(
            f"The model's {type(tokenizer).__name__} has no target language. Set src_lang and tgt_lang in the "
            "tokenizer_config.json of a local copy, and pass that as --model."
        )
    return str(language)


def language_warnings(tokenizer: Any) -> list[str]:
    """Say if a multilingual tokenizer guesses the language of the prompts. Raises UsageError if it lacks a language."""
    if not (source := getattr(tokenizer, "src_lang", None)):
        return []
    target = target_language(tokenizer)
    remedy = "in the tokenizer_config.json of a local copy, and pass that as --model."
    for name, code, argument in (("src_lang", source, "text"), ("tgt_lang", target, "text_target")):
        try:
            is_known = tokenizer.unk_token_id not in tokenizer(**{argument: ""})["input_ids"]
        except KeyError:
            is_known = False
        if not is_known:
            raise UsageError(
                f"The model's {type(tokenizer).__name__} has no language {code!r}. Set {name} to "
                f"one of its codes {remedy}"
            )
    if tokenizer.init_kwargs.get("src_lang"):
        return []
    return [f"The tokenizer has no src_lang, so prompts are marked as {source}. For another language, set it {remedy}"]


class Seq2SeqBuilder(TextBuilder):
    """Tokenises prompts and completions apart, as the model's tokenizer does. The context limits each of them."""

    @cached_property
    def _own_tokenizer(self) -> Any:
        return copy.deepcopy(self._tokenizer)  # calling a tokenizer resets its padding and truncation

    def _plan_content(self, layout: str, content: Content, noun: str, place: str) -> Iterator[Step]:
        if isinstance(content, Chat):
            content = _single_exchange(content)
        if not isinstance(content, Completion):
            raise UsageError(
                f"{place}: an encoder-decoder model needs a prompt and a completion, but this {noun} is read as "
                f"{layout}. Pass --prompt-column and --completion-column or, for a classifier, --layout classification."
            )
        make = partial(self._example, content, place)
        store = partial(self._store, make, content.details, layout, place)
        yield Step(store, size=len(content.prompt) + len(content.completion))

    def _example(self, content: Completion, place: str, _: object) -> list[Ids]:
        if not content.prompt.strip():
            raise UnwantedError("empty prompt")
        if not content.completion.strip():
            raise UnwantedError("empty completion")
        prompt, prompt_length = self._tokens("text", content.prompt, place)
        completion, completion_length = self._tokens("text_target", content.completion, place)
        end = self._tokenizer.eos_token_id
        if end is not None and end not in completion and len(completion) < self._limit:
            completion.append(end)
        if not prompt or not completion:
            raise RecordError("no tokens")

        ids = np.array([*prompt, *completion], np.int64)
        self._checks.check_range(ids, place)
        self._notes.rows.lengths[max(prompt_length, completion_length)] += 1
        if prompt_length or completion_length:
            reason = f"prompt or completion longer than {self._context:,} tokens; raise --context"
            self._notes.add("Truncated", "row", reason, place)
        if self._checks.has_unknown(completion):
            remedy = "The model cannot write those. Replace them, or use another model."
            self._notes.add("Kept", "row", "the tokenizer lacks characters of the completion", place, remedy)
        is_trained = np.arange(len(ids)) >= len(prompt)
        self._preview(ids, is_trained)
        return [np.where(is_trained, ids, ~ids)]

    def _tokens(self, argument: str, text: str, place: str) -> tuple[list[int], int]:
        """Pass a text to the tokenizer as this argument. Return its tokens, and their whole number if they were cut."""
        start = text[: PIECE_CHARS + self._limit * TOKEN_CHARS_MAX]
        start.encode()  # raises UnicodeEncodeError for a lone surrogate, where tokenizers raises a vague TypeError
        encode = partial(self._own_tokenizer, **{argument: start}, verbose=False)
        ids = encode()["input_ids"]
        if argument == "text":  # any unknown token in a completion is reported
            self._checks.note_lost_text(start, ids, place)
        if len(ids) > self._limit:
            return encode(truncation=True, max_length=self._limit)["input_ids"], len(ids)
        return ids, self._limit + 1 if len(start) < len(text) else 0


def _single_exchange(chat: Chat) -> Completion:
    *request, reply = chat.messages
    roles = [message["role"] for message in request]
    if roles not in (["user"], ["system", "user"]) or chat.tools or reply.get("tool_calls"):
        raise RecordError("an encoder-decoder model takes one request and one reply, without tools")
    return Completion("\n\n".join(message["content"] for message in request), reply["content"], chat.details)
