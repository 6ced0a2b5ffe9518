"""The forms of content that a record is converted to, and the conversion of token IDs."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import numpy as np

from isles.workers.trainer.data.notes import RecordError, UnwantedError
from isles.workers.trainer.data.records.messages import Message
from isles.workers.trainer.data.records.values import as_list, is_empty
from isles.workers.trainer.data.row_keys import prefix_keys, row_key

IGNORED_LABEL: Final = -100


class Details(NamedTuple):
    """What is reported about a record, if it is trained on."""

    system_prompt: str = ""
    empty_fields: tuple[str, ...] = ()
    """The prompt or the messages, if they have no text."""
    empty_options: tuple[str, ...] = ()
    """The same for fields that many data sets fill only in some rows."""


@dataclass(frozen=True)
class Document:
    """Text that is trained on whole, in consecutive blocks."""

    blocks: Iterable[str]


@dataclass(frozen=True)
class Tokens:
    """Arrays of token IDs. With a mask of trained tokens, there is one array and it is one example."""

    blocks: Iterable[Any]
    mask: Any = None


@dataclass(frozen=True)
class Completion:
    """A prompt and the text that is trained to follow it."""

    prompt: str
    completion: str
    details: Details = field(default=Details(), compare=False)


@dataclass(frozen=True)
class Chat:
    """Messages and tool definitions in the format of transformers. A message with `weight` 0 is not trained on."""

    messages: list[Message]
    tools: list[Any]
    details: Details = field(default=Details(), compare=False)


Content = Document | Tokens | Completion | Chat


def content_key(content: Tokens | Completion | Chat) -> int:
    """Return the key of a row. The IDs and other bookkeeping fields of messages do not count."""
    if isinstance(content, Chat):
        calls = [call["function"] for message in content.messages for call in message.get("tool_calls", ())]
        return row_key(*(message["content"] for message in content.messages), *calls)
    if isinstance(content, Completion):
        return row_key(content.prompt, content.completion)
    return row_key(*(ids.tolist() for ids in content.blocks))


def content_prefixes(content: Content, *, joins_greeting: bool) -> list[int]:
    """Return the `prefix_keys` of a row with questions and answers, and none for other content.

    With `joins_greeting`, an assistant's opening counts as a part of the first question.
    """
    if isinstance(content, Chat):
        context, turns = [str(row_key(tool)) for tool in content.tools], list[str]()
        for message in content.messages:
            calls = (str(row_key(call["function"])) for call in message.get("tool_calls", ()))
            text = " ".join([message["content"], *calls])
            (turns if turns or message["role"] in ("user", "assistant") else context).append(text)
        if joins_greeting and len(turns) > 2 and content.messages[-len(turns)]["role"] == "assistant":
            turns[:2] = [" ".join(turns[:2])]
        return prefix_keys(turns if len(turns) > 1 else ["", *turns], " ".join(context))
    if isinstance(content, Completion):
        system_prompt = content.details.system_prompt
        return prefix_keys([content.prompt.removeprefix(system_prompt), content.completion], system_prompt)
    if isinstance(content, Document) or content.mask is None:
        return []
    [ids] = content.blocks
    cuts = np.flatnonzero(np.diff(np.trim_zeros(content.mask[1:], "b"))) + 2  # the first token is never a target
    return prefix_keys(str(part.tolist()) for part in np.split(ids, cuts))


def to_tokens(value: Any, row: dict[str, Any], mask_columns: Iterable[str]) -> Tokens:
    """Convert token IDs, and remove from `row` the labels and masks that go with them."""
    if is_empty(value):
        raise UnwantedError("empty input_ids")
    ids = _integers(value, "input_ids")
    has_labels = "labels" in row
    labels = _integers(row.pop("labels"), "labels") if has_labels else ids
    real = np.ones(len(ids), bool)
    if "attention_mask" in row:
        real = _integers(row.pop("attention_mask"), "attention_mask") != 0
    if not len(ids) == len(labels) == len(real) or ((labels != ids) & (labels != IGNORED_LABEL)).any():
        raise RecordError("labels or attention_mask do not line up with input_ids")
    masks = [labels != IGNORED_LABEL] if has_labels else []
    for name in mask_columns:
        if name in row:
            masks.append(_integers(row.pop(name), name) != 0)
            if len(masks[-1]) != len(ids):
                raise RecordError(f"{name} does not line up with input_ids")
    return Tokens([ids[real]], np.all(masks, axis=0)[real] if masks else None)


def _integers(value: Any, name: str) -> Any:
    items = as_list(value, name)
    if set(map(type, items)) != {int} or max(map(abs, items)) >= 1 << 63:
        raise RecordError(f"{name} is not a list of integers")
    return np.array(items, np.int64)
