"""Convert messages, tool calls and tool definitions to the format of transformers."""

import json
from contextlib import suppress
from typing import Any, Final

from isles.workers.trainer.data.notes import RecordError, UnwantedError
from isles.workers.trainer.data.records.fields import HARMLESS, Report
from isles.workers.trainer.data.records.values import (
    as_list,
    as_object,
    as_text,
    column_key,
    is_empty,
    parsed,
    parsed_cell,
    take,
)

ROLES: Final = {
    alias: role
    for role, aliases in {
        "system": "system developer",
        "user": "user human",
        "assistant": "assistant gpt chatgpt bot model function_call tool_call",
        "tool": "tool observation function function_response tool_response ipython",
    }.items()
    for alias in aliases.split()
}
MESSAGES_MAX: Final = 1000
"""Longest chat. It is rendered again for each reply, so the time is quadratic in its length."""

STANDARD_FIELDS: Final = {
    "system": {"weight"},
    "user": {"weight"},
    "assistant": {"weight", "tool_calls", "reasoning_content"},
    "tool": {"weight", "name", "tool_call_id"},
}
"""Fields that a message of each role may have besides its role and content."""

NOT_TEXT: Final = "a message has a part that is not text, such as an image"
MOVE_TO_CONTENT: Final = "If the model should see such a value, move it into the message's content."

Message = dict[str, Any]


def is_trained(message: Message) -> bool:
    """Return whether a message is an assistant reply that counts towards the loss."""
    has_content = bool(message["content"].strip() or message.get("tool_calls"))
    return message["role"] == "assistant" and message.get("weight") != 0 and has_content


def has_other_text(message: Message) -> bool:
    """Return whether a message has text in an unknown field, which may be its content."""
    known = HARMLESS.union({"role", "content"}, *STANDARD_FIELDS.values())
    return any(isinstance(value, str) and value.strip() for name, value in message.items() if name not in known)


def to_message(fields: dict[str, Any], report: Report) -> Message:
    """Convert a message in the format of OpenAI or ShareGPT. Unknown fields are reported, and kept for the template."""
    role = column_key(str(take(fields, "role", "from", default="")))
    if not role:
        raise RecordError("a message has no role; give each a `role` and a `content`")
    if role not in ROLES:
        raise RecordError(f"unknown role {role[:20]!r}; expected system, user, assistant or tool")
    content = take(fields, "content", "value")
    calls = parsed(take(fields, "tool_calls", "function_call"))
    dropped: Message = {name: fields.pop(name) for name in ("from", "value", "function_call") if name in fields}
    report.ignored("message field", dropped, MOVE_TO_CONTENT)
    if role in ("function_call", "tool_call"):
        content, calls = "", parsed(content)
    if content is None and ROLES[role] != "assistant":
        raise (RecordError if has_other_text(fields) else UnwantedError)("a message has no content")
    if ROLES[role] == "tool" and isinstance(content, dict):
        content = json.dumps(content, ensure_ascii=False)
    if calls:
        fields["tool_calls"] = [_tool_call(call, report) for call in (calls if isinstance(calls, list) else [calls])]
    unknown = {name: value for name, value in fields.items() if name not in STANDARD_FIELDS[ROLES[role]]}
    report.ignored("message field", unknown, f"The chat template gets such fields, but few use them. {MOVE_TO_CONTENT}")
    return {**fields, "role": ROLES[role], "content": to_content(content)}


def to_content(content: Any) -> str:
    """Return a message's text, which may be a list of text parts."""
    if not isinstance(content, list):
        return as_text(content)
    parts = [part.get("text") if isinstance(part, dict) else part for part in content]
    if not all(isinstance(part, str) for part in parts):
        raise RecordError(NOT_TEXT)
    return "".join(map(str, parts))


def to_tools(value: Any) -> list[dict[str, Any]]:
    """Convert a list of tool definitions, each with or without its `function` wrapper."""
    tools = [as_object(tool, "tool") for tool in as_list(value, "tools")]
    return [{"type": "function", "function": as_object(tool.get("function", tool), "tool")} for tool in tools]


def to_arguments(value: Any) -> dict[str, Any]:
    """Return a call's arguments as an object of JSON values, however often they were encoded as text."""
    while (decoded := parsed(parsed_cell(value))) is not value:
        value = decoded
    if is_empty(value):
        return {}
    with suppress(TypeError, ValueError, RecursionError):
        if isinstance(value, dict) and json.dumps(value, allow_nan=False):
            return value
    raise RecordError("the arguments of a tool call are not a JSON object")


def _tool_call(value: Any, report: Report) -> dict[str, Any]:
    call = as_object(value, "tool call")
    identity = {"id": call.pop("id")} if "id" in call else {}
    function = as_object(call.pop("function"), "tool call") if "function" in call else call
    if not isinstance(name := function.pop("name", None), str):
        raise RecordError("a tool call has no name")
    arguments = parsed(take(function, "arguments", "parameters", default={}))
    report.ignored("tool call field", {**call, **function, "type": None}, "A call has an id, a name and arguments.")
    return {**identity, "type": "function", "function": {"name": name, "arguments": arguments}}
