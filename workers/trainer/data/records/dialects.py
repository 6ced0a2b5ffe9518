"""Rewrite the chats of other trainers and APIs into the one form that `messages` reads.

This covers typed content parts, reasoning, and flags that exclude a reply from training. Data version 1 skips it.
"""

import re
from typing import Any, Final

from isles.workers.trainer.data.notes import RecordError
from isles.workers.trainer.data.records.fields import MEDIA, Report, check_no_media
from isles.workers.trainer.data.records.messages import MOVE_TO_CONTENT, NOT_TEXT, ROLES
from isles.workers.trainer.data.records.values import (
    as_flag,
    as_json,
    as_list,
    as_object,
    column_key,
    is_empty,
    parsed,
    take,
)

MORE_ROLES: Final = {"prompter": "user", "ai": "assistant"}
CONTENT_FIELDS: Final = ("content", "value", "text")
REASONING_FIELDS: Final = ("reasoning_content", "reasoning", "thinking")
TRAIN_FLAGS: Final = {
    **dict.fromkeys(("weight", "loss_weight", "loss", "loss_mask", "step_loss_mask", "label"), True),
    **dict.fromkeys(("train", "training", "trainable"), True),
    "masked": False,
}
"""Flags of a message or part, each with the value that means "train on this"."""

RANGE_FLAGS: Final = ("train_detail", "training_detail")
"""axolotl's lists of character ranges, each with its own flag."""

PART_KINDS: Final = {
    name: kind
    for kind, names in {
        "text": "text input_text output_text refusal",
        "reasoning": "reasoning reasoning_text thinking",
        "encrypted": "redacted_thinking",
        "call": "tool_use tool_call",
        "result": "tool_result",
        "media": " ".join([*MEDIA, "input_image input_audio input_file document file"]),
    }.items()
    for name in names.split()
}

Fields = dict[str, Any]


def role_of(value: Any) -> str | None:
    """Return the standard role of a message, "" if the role is unknown, or None if the value is not a message."""
    if not isinstance(value, dict):
        return None
    fields = {column_key(str(name)): item for name, item in value.items()}
    role = fields.get("role") or fields.get("from")
    has_content = not fields.keys().isdisjoint((*CONTENT_FIELDS, "tool_calls", "function_call"))
    if not isinstance(role, str) or not (has_content or len(fields) == 1):
        return None
    return ROLES.get(column_key(role)) or MORE_ROLES.get(column_key(role), "")


def is_chat(value: Any) -> bool:
    """Return whether a value is a list of messages, even if a role is misspelt."""
    if not isinstance(value, list) or not value or not isinstance(value[0], dict):
        return False
    return value[0].keys() >= {"role", "content"} or any(map(role_of, value))


def is_parts(value: Any) -> bool:
    """Return whether a value is a list of typed content parts."""
    return isinstance(value, list) and any(isinstance(part, dict) and _kind(part) for part in value)


def standard_messages(turns: list[Any], report: Report) -> list[Fields]:
    """Rewrite a chat. Reasoning moves to `reasoning_content`, and a reply that must not be trained gets `weight` 0."""
    messages = [message for turn in turns for message in _messages(as_object(turn, "message"), report)]
    names: dict[str, Any] = {}
    for message in messages:  # some templates need the tool's name in its result
        for call in message.get("tool_calls", []):
            names[str(call.get("id"))] = call.get("function", call).get("name")
        if "tool_call_id" in message and (name := names.get(str(message["tool_call_id"]))):
            message.setdefault("name", name)
    return messages


def standard_tools(value: Any) -> list[Fields]:
    """Rewrite the tool definitions of Anthropic and of OpenAI's Responses API, which have no `function` wrapper."""
    tools = [as_object(tool, "tool") for tool in as_list(value, "tools")]
    for tool in tools:
        if "function" not in tool:
            tool.pop("cache_control", None)
            if tool.get("type") in ("function", "custom"):
                del tool["type"]
            if "input_schema" in tool:
                tool.setdefault("parameters", tool.pop("input_schema"))
    return tools


def _messages(fields: Fields, report: Report) -> list[Fields]:
    """Rewrite one message. Tool results among its parts become messages of their own."""
    check_no_media(fields)
    name = column_key(str(take(fields, "role", "from", default="")))
    name = MORE_ROLES.get(name, name)
    role = ROLES.get(name)
    content = take(fields, *CONTENT_FIELDS)
    if is_empty(content) and isinstance(fields.get("refusal"), str):
        content = fields.pop("refusal")
    calls = parsed(take(fields, "tool_calls", "function_call")) or []
    parts = _Parts(report, is_reply=role == "assistant")
    parts.calls += calls if isinstance(calls, list) else [calls]
    if role == "assistant":
        parts.add_reasoning(take(fields, *(key for key in REASONING_FIELDS if not is_empty(fields.get(key)))))
    if name in ("function_call", "tool_call") and not is_parts(content):
        name, content = "assistant", parts.add_calls(content)
    elif role == "tool" and isinstance(content, dict | list) and not _is_tool_output_in_parts(content):
        content = as_json(content)
    parts.add(content)
    is_wanted = _is_wanted(fields, parts, report)
    rest = {key: value for key, value in fields.items() if key not in REASONING_FIELDS}
    report.ignored("message field", {key: fields.get(key) for key in REASONING_FIELDS}, MOVE_TO_CONTENT)
    message = {**rest, "role": "assistant" if role == "assistant" else name, **parts.fields()}
    if content is None and role != "assistant":
        del message["content"]
    if not is_wanted:
        message["weight"] = 0
    return [*parts.results, message] if parts.texts or parts.calls or not parts.results else parts.results


def _is_tool_output_in_parts(content: Any) -> bool:
    """Tell content parts from a tool's own data, such as search results that have a `text` and a `url`."""
    return is_parts(content) and all(isinstance(part, dict) and _kind(part) for part in content)


def _kind(part: Fields) -> str | None:
    return PART_KINDS.get(column_key(str(part.get("type"))))


def _take_flags(fields: Fields) -> list[bool]:
    """Remove the training flags of a message or part, and return for each whether it allows training."""
    fields.update({name: 0 for name in TRAIN_FLAGS if isinstance(fields.get(name), int | float) and fields[name] < 0})
    names = [name for name in TRAIN_FLAGS if name in fields and as_flag(fields[name]) is not None]
    return [as_flag(fields.pop(name)) == TRAIN_FLAGS[name] for name in names]


def _is_wanted(fields: Fields, parts: _Parts, report: Report) -> bool:
    """Remove a message's training flags, and return whether all of it may be trained on."""
    flags = _take_flags(fields)
    ranges = [as_object(item, "range") for name in RANGE_FLAGS for item in as_list(fields.pop(name, None), name)]
    partial = parts.flags + [flag for item in ranges for flag in _take_flags(item)]
    if "weight" in fields:
        remedy = "isles has no loss weights: a reply is trained in full unless its weight is 0."
        report.ignored("message field", {"weight": fields.pop("weight")}, remedy)
    if not parts.is_reply and any(flags + partial) and all(flags):
        remedy = "To train on prompts and tool results too, store the chats as text."
        report.changed("Ignored a weight or train flag in", "only the assistant's replies are trained", remedy)
    if parts.is_reply and all(flags) and not all(partial):
        remedy = "To train on part of a reply, tokenise the chat and pass input_ids and labels."
        report.changed("Left out a reply in", "a part of it is marked as not to be trained", remedy)
    return all(flags + partial)


class _Parts:
    """Sorts the content of one message into text, reasoning, tool calls and tool results."""

    def __init__(self, report: Report, *, is_reply: bool = False) -> None:
        self._report, self.is_reply = report, is_reply
        self.texts: list[Any] = []
        self.reasoning: list[str] = []
        self.calls: list[Any] = []
        self.results: list[Fields] = []
        self.flags: list[bool] = []

    def fields(self) -> Fields:
        fields = {"reasoning_content": "\n\n".join(self.reasoning), "tool_calls": list(map(_call, self.calls))}
        is_scalar = len(self.texts) == 1  # `to_content` accepts a number, but not as a part
        return {"content": self.texts[0] if is_scalar else self.texts} | {k: v for k, v in fields.items() if v}

    def add(self, content: Any) -> None:
        if isinstance(content, dict) and _kind(content):
            content = [content]
        if isinstance(content, dict) or (isinstance(content, list) and not all(map(_may_be_part, content))):
            if is_parts(content):
                other = next(part for part in content if not _may_be_part(part))
                kind = other.get("type") if isinstance(other, dict) else type(other).__name__
                raise RecordError(f"a message has a part of the unknown type {kind!r:.40}; convert it to text")
            report_json(self._report)
            self.texts.append(as_json(content))
        elif isinstance(content, list):
            for part in content:
                self._add_part({"text": part} if isinstance(part, str) else as_object(part, "part"))
        elif content is not None:
            self.texts.append(content)

    def add_reasoning(self, content: Any) -> None:
        if text := self._text(content):
            self.reasoning.append(text)

    def add_calls(self, content: Any) -> str:
        """Add calls that are stored as a message's text, and return the inline reasoning that precedes them."""
        thought = re.match(r"\s*<think>.*?</think>\s*", content, re.DOTALL) if isinstance(content, str) else None
        calls = parsed(content[thought.end() :] if thought else content) or []
        self.calls += calls if isinstance(calls, list) else [calls]
        return thought[0] if thought else ""

    def _text(self, content: Any) -> str:
        inner = _Parts(self._report)
        inner.add(content)
        self.flags += inner.flags
        return "".join(map(str, inner.texts))

    def _add_part(self, part: Fields) -> None:
        kind = _kind(part) or ("media" if MEDIA & part.keys() else "text")
        name = column_key(str(part.pop("type", "text")))
        self.flags += _take_flags(part)
        if kind == "media":
            raise RecordError(NOT_TEXT)
        if kind in ("reasoning", "call") and not self.is_reply:
            raise RecordError(f"a {name} part is outside an assistant message")
        if kind == "text":
            self.texts.append(self._text(take(part, "text", "value", "content", name)))
        elif kind == "reasoning":
            self.add_reasoning(take(part, "text", "value", "content", name, "summary"))
        elif kind == "call":
            self.add_calls(take(part, "value", name) or part)
            return
        elif kind == "result":
            identity = {"tool_call_id": part.pop("tool_use_id")} if "tool_use_id" in part else {}
            self.results.append({"role": "tool", **identity, "content": self._text(take(part, *CONTENT_FIELDS))})
        else:
            self._report.ignored("content part", {name: True}, "It is encrypted, so it cannot be trained on.")
            return
        rest = {key: value for key, value in part.items() if value is not False}
        self._report.ignored("content part field", rest, MOVE_TO_CONTENT)


def _may_be_part(part: Any) -> bool:
    if not isinstance(part, dict):
        return isinstance(part, str)
    names = {name for name, value in part.items() if value is not None}
    return bool(_kind(part) or ("type" not in names and names & {"text", *MEDIA}))


def _call(value: Any) -> Fields:
    call = as_object(value, "tool call")
    function = call
    if "function" in call:
        function = call["function"] = as_object(call["function"], "tool call")
    if (arguments := take(function, "arguments", "parameters", "input", "args")) is not None:
        function["arguments"] = arguments
    return call


def report_json(report: Report) -> None:
    """Warn that a list or object is trained as JSON text."""
    remedy = "To train on another notation, or on one item of a list, store that text instead."
    report.changed("Wrote a value as JSON text in", "it is a list or object", remedy)
