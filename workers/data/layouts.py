"""Recognise the layout of a record by its columns, and convert the record to a standard form."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from isles.proto.errors import UsageError, shown
from isles.workers.data.notes import Notes, RecordError
from isles.workers.data.settings import DataSettings

COLUMNS: Final[dict[str, list[tuple[str, ...]]]] = {
    "text": [("text",)],
    "prompt_completion": [("prompt",), ("completion", "response")],
    "instruction": [("instruction",), ("output", "response")],
    "messages": [("messages",)],
    "sharegpt": [("conversations", "conversation")],
    "tokens": [("input_ids",)],
}
"""The required columns of each layout, each with its accepted names."""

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
IGNORED_LABEL: Final = -100
MESSAGES_MAX: Final = 1000
"""Longest chat. It is rendered again for each reply, so the time is quadratic in its length."""

Message = dict[str, Any]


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


@dataclass(frozen=True)
class Chat:
    """Messages and tool definitions in the format of transformers. A message with `weight` 0 is not trained on."""

    messages: list[Message]
    tools: list[Any]


Content = Document | Tokens | Completion | Chat


def column_key(name: str) -> str:
    """Normalise a column name for comparison."""
    return name.strip().lower()


class Layouts:
    """The layouts and column names that the settings allow."""

    def __init__(self, settings: DataSettings, notes: Notes | None = None) -> None:
        self.settings = settings
        self._notes = notes or Notes()
        pair = [settings.prompt_column, settings.completion_column]
        layout: str = settings.layout
        if layout == "auto" and (settings.text_column or any(pair)):
            layout = "text" if settings.text_column else "prompt_completion"
        self._columns = COLUMNS
        if layout != "auto":
            given, unused = (
                (pair, [settings.text_column]) if len(COLUMNS[layout]) == 2 else ([settings.text_column], pair)
            )
            if any(unused):
                raise UsageError(
                    f"The {layout} layout does not use column {max(unused)!r}. Pass --prompt-column and "
                    "--completion-column for prompt_completion and instruction, and --text-column for other layouts."
                )
            columns = zip(given, COLUMNS[layout], strict=True)
            self._columns = {layout: [(column_key(name),) if name else names for name, names in columns]}

    def matching(self, columns: Iterable[str]) -> list[str]:
        """Return the layouts whose required columns are all present."""
        present = set(map(column_key, columns))
        return [layout for layout, required in self._columns.items() if all(map(present.intersection, required))]

    def convert(self, record: Any, place: str) -> tuple[str, Content]:
        """Return a record's layout and content.

        Raises:
            UsageError: If the columns match no layout, or several.
            RecordError: If the values cannot be trained on.
        """
        if isinstance(record, Document | Tokens):
            return "text" if isinstance(record, Document) else "tokens", record
        if isinstance(record, str):
            return "text", Document([_text(record)])
        if record is None or record == {}:
            raise RecordError("empty record")
        if not isinstance(record, dict):
            raise UsageError(f"{place}: expected a JSON object but found {shown(record)}. Fix or remove the record.")
        row = {column_key(name): value for name, value in record.items() if value not in (None, "")}
        layouts = self.matching(row) or self.matching(record)[:1]
        if len(layouts) != 1:
            raise self._undecided(record, layouts, place)
        layout = layouts[0]
        values = [next((row[name] for name in names if name in row), None) for names in self._columns[layout]]
        if values[-1] is None:
            raise RecordError(f"empty {self._columns[layout][-1][0]}")
        used = {name for names in self._columns[layout] for name in names}
        return _convert(layout, values, {name: value for name, value in row.items() if name not in used})

    def _undecided(self, record: dict[str, Any], layouts: list[str], place: str) -> UsageError:
        columns = ", ".join(map(shown, list(record)[:50]))
        if layouts:
            return UsageError(
                f"{place}: the layout is ambiguous. The columns are {columns}. "
                f"Choose with {' or '.join(f'--layout {layout}' for layout in layouts)}."
            )
        expected = " or ".join(" + ".join(names[0] for names in required) for required in self._columns.values())
        return UsageError(
            f"{place}: cannot tell what to train on. The columns are {columns}; expected {expected}. "
            "Choose with --text-column, or with --prompt-column and --completion-column."
        )


def _convert(layout: str, values: list[Any], row: dict[str, Any]) -> tuple[str, Content]:
    first, last = values[0], values[-1]
    if layout == "text":
        return layout, Document([_text(first)])
    if layout == "tokens":
        return layout, _tokens(first, row)
    if layout in ("messages", "sharegpt"):
        return layout, _chat(_list(first, "messages"), row)
    if isinstance(first, list) or isinstance(last, list):  # a prompt or completion that consists of messages
        prompt = first if isinstance(first, list) else [{"role": "user", "content": first}]
        reply = last if isinstance(last, list) else [{"role": "assistant", "content": last}]
        return "messages", _chat([*({**_object(turn, "message"), "weight": 0} for turn in prompt), *reply], row)
    if layout == "prompt_completion":
        parts = (row.get("system"), first, row.get("input"))
        return layout, Completion("\n\n".join(filter(None, map(_text, parts))), _text(last))
    extra = row.get("input", row.get("context"))
    request = "\n\n".join(text for text in (_text(first), _text(extra)) if text.strip())
    turns = []
    for pair in [*_list(row.get("history"), "history"), [request, last]]:
        if not isinstance(pair, list) or len(pair) != 2:
            raise RecordError("history is not a list of pairs")
        turns += [{"role": "user", "content": pair[0]}, {"role": "assistant", "content": pair[1]}]
    return layout, _chat(turns, row)


def _text(value: Any) -> str:
    if value is None or value != value:  # pandas writes NaN for a missing value
        return ""
    if not isinstance(value, str | int | float):
        raise RecordError(f"expected text but found {type(value).__name__}")
    return str(value)


def _parsed(value: Any) -> Any:
    """Decode a nested value that a table stores as a JSON string."""
    try:
        return json.loads(value) if isinstance(value, str) else value
    except (ValueError, RecursionError):
        return value


def _list(value: Any, name: str) -> list[Any]:
    items = _parsed(value) or []
    if not isinstance(items, list):
        raise RecordError(f"{name} is not a list")
    return items


def _object(value: Any, name: str) -> dict[str, Any]:
    fields = _parsed(value)
    if not isinstance(fields, dict):
        raise RecordError(f"a {name} is not a JSON object")
    return {column_key(key): item for key, item in fields.items() if item is not None}


def _integers(value: Any, name: str) -> Any:
    items = _list(value, name)
    if set(map(type, items)) != {int} or max(map(abs, items)) >= 1 << 63:
        raise RecordError(f"{name} is not a list of integers")
    return np.array(items, np.int64)


def _tokens(value: Any, row: dict[str, Any]) -> Tokens:
    ids = _integers(value, "input_ids")
    labels = _integers(row["labels"], "labels") if "labels" in row else ids
    real = (
        _integers(row["attention_mask"], "attention_mask") != 0 if "attention_mask" in row else np.ones(len(ids), bool)
    )
    if not len(ids) == len(labels) == len(real) or ((labels != ids) & (labels != IGNORED_LABEL)).any():
        raise RecordError("labels or attention_mask do not line up with input_ids")
    masks = [_integers(row[name], name) != 0 for name in ("completion_mask", "assistant_masks") if name in row]
    if any(len(mask) != len(ids) for mask in masks):
        raise RecordError("completion_mask or assistant_masks does not line up with input_ids")
    masks += [labels != IGNORED_LABEL] if "labels" in row else []
    return Tokens([ids[real]], np.all(masks, axis=0)[real] if masks else None)


def _chat(turns: list[Any], row: dict[str, Any]) -> Chat:
    if len(turns) > MESSAGES_MAX:
        raise RecordError(f"more than {MESSAGES_MAX:,} messages")
    messages = [_message(_object(turn, "message")) for turn in turns]
    if not any(map(is_trained, messages)):
        raise RecordError("no assistant reply")
    if "system" in row and messages[0]["role"] != "system":
        messages.insert(0, {"role": "system", "content": _content(row["system"])})
    tools = [_object(tool, "tool") for tool in _list(row.get("tools", row.get("functions")), "tools")]
    functions = [_object(tool.get("function", tool), "tool") for tool in tools]
    return Chat(messages, [{"type": "function", "function": function} for function in functions])


def is_trained(message: Message) -> bool:
    """Return whether a message is an assistant reply that counts towards the loss."""
    has_content = bool(message["content"].strip() or message.get("tool_calls"))
    return message["role"] == "assistant" and message.get("weight") != 0 and has_content


def _message(fields: dict[str, Any]) -> Message:
    role = column_key(str(fields.pop("role", fields.pop("from", ""))))
    if role not in ROLES:
        raise RecordError(f"unknown role {role[:20]!r}; expected system, user, assistant or tool")
    content = fields.pop("content", fields.pop("value", None))
    calls = _parsed(fields.pop("tool_calls", fields.pop("function_call", None)))
    if role in ("function_call", "tool_call"):
        content, calls = "", _parsed(content)
    if content is None and ROLES[role] != "assistant":
        raise RecordError("a message has no content")
    if ROLES[role] == "tool" and isinstance(content, dict):
        content = json.dumps(content, ensure_ascii=False)
    if calls:
        fields["tool_calls"] = [_tool_call(call) for call in (calls if isinstance(calls, list) else [calls])]
    return {**fields, "role": ROLES[role], "content": _content(content)}


def _content(content: Any) -> str:
    if not isinstance(content, list):
        return _text(content)
    parts = [part.get("text") if isinstance(part, dict) else part for part in content]
    if not all(isinstance(part, str) for part in parts):
        raise RecordError("a message has a part that is not text, such as an image")
    return "".join(map(str, parts))


def _tool_call(value: Any) -> dict[str, Any]:
    call = _object(value, "tool call")
    function = _object(call.get("function", call), "tool call")
    if not isinstance(function.get("name"), str):
        raise RecordError("a tool call has no name")
    arguments = _parsed(function.get("arguments", function.get("parameters", {})))
    identity = {"id": call["id"]} if "id" in call else {}
    return {**identity, "type": "function", "function": {"name": function["name"], "arguments": arguments}}
