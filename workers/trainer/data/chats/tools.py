"""Find out how a chat template writes tool use, and put chats into the form that it accepts.

The syntax is chosen once, from probes, so that all chats of a data set have the same one.
"""

import json
from itertools import count, product, takewhile
from typing import Any, Final

from isles.workers.trainer.data.chats.markup import Markup, Stop
from isles.workers.trainer.data.chats.template import MARK, OTHER_MARK, REPLY, USER, Template, Warn, between
from isles.workers.trainer.data.notes import RecordError
from isles.workers.trainer.data.records.layouts import Message

_VALUE: Final = "islesvalue7f3a9c"
_ARGUMENTS: Final = {"key": _VALUE}
_EMPTY: Final = {"description": "", "parameters": {"type": "object", "properties": {}}}
_RESULT: Final = "<tool_response>\n{}\n</tool_response>"


class ToolSyntax:
    """The tool syntax of one template: its own where it has one, and otherwise the tags of the Hermes format.

    Attributes:
        has_calls: Whether the template writes tool calls.
        stop: How a message with calls ends.
        probe: A user message, a call to a function named `MARK` and its result, in the form that the template accepts.
    """

    def __init__(self, template: Template, markup: Markup, reply_stop: Stop) -> None:
        self._template = template
        self._has_definitions = MARK in template.probe([USER], [_tool(name=MARK, **_EMPTY)], is_prompt=True)
        self._needs_full_definitions = MARK not in template.probe([USER], [_tool(name=MARK)], is_prompt=True)
        self.probe_tools = [_tool(name="probe", **_EMPTY)] if self._has_definitions else []
        self.has_calls = self._choose_form()
        self.probe = self._probe_chat([MARK])
        whole, parallel = self._show([*self.probe, REPLY]), self._show(self._probe_chat([MARK, _VALUE * 2])[:2])
        self._has_results, self._has_arguments = OTHER_MARK in whole, _VALUE in whole
        self._prints_ids = _call_id(0) in self._show(_linked(self.probe, renumber=True))
        separator = between(parallel, MARK, _VALUE * 2)
        ending = self._show(self.probe[:2]).rpartition(MARK)[2]
        self.stop = markup.call_stop(ending, between(whole, MARK, OTHER_MARK), separator, reply_stop)
        self._has_parallel = _VALUE * 2 in parallel and not (self.stop.token and self.stop.token in separator)

    def adapt(self, messages: list[Message], tools: list[Any], warn: Warn) -> tuple[list[Message], list[Any]]:
        """Return the messages and tool definitions to pass to the template."""
        if any(map(is_tool_use, messages)):
            if self.has_calls:
                messages = self._native(messages, warn)
            else:
                warn("Wrote tool use as plain text in", "the template does not render it")
                messages = list(map(_calls_as_text, messages))
                if not (self._has_definitions and self._has_results):  # printing every role is not a tool syntax
                    messages = as_user(messages, "tool", _RESULT)
        if tools and not self._has_definitions:
            if self.has_calls:
                warn("Listed the tools in the system prompt of", "the template does not render their definitions")
            else:
                warn("Wrote tool use as plain text in", "the template does not render it")
            return _definitions_as_text(messages, tools), []
        if self._needs_full_definitions:
            tools = [_tool(**{**_EMPTY, **tool["function"]}) for tool in tools]
        return messages, tools

    def _native(self, messages: list[Message], warn: Warn) -> list[Message]:
        if not self._has_parallel and any(len(message.get("tool_calls", ())) > 1 for message in messages):
            warn("Made parallel tool calls consecutive in", "the template takes one call per message")
            messages = _consecutive(messages)
        if not self._prints_ids:  # some templates look up the name of a result by its ID
            messages = _linked(messages, renumber=False)
        if not self._has_arguments and any(call["function"]["arguments"] for call in _calls(messages)):
            warn("Dropped the arguments of tool calls in", "the template does not render them")
        messages = self._in_form(messages)
        if not self._has_results and any(message["role"] == "tool" for message in messages):
            warn("Wrote tool results as user messages in", "the template does not render them")
            return as_user(messages, "tool", _RESULT)
        return messages

    def _choose_form(self) -> bool:
        """Try the forms of IDs and arguments that templates require, and return whether one of them works."""
        for needs_ids, needs_strings in product((False, True), repeat=2):
            self._needs_ids, self._needs_strings = needs_ids, needs_strings
            chats = [self._probe_chat([MARK], call_id) for call_id in ("", "call_with_a_long_id")]
            texts = [self._show([*chat, REPLY]) or (self._show(chat[:2]) if needs_ids else "") for chat in chats]
            if all(MARK in text and str(_ARGUMENTS) not in text for text in texts):  # Python's notation is not JSON
                return True
        self._needs_ids = self._needs_strings = False
        return False

    def _probe_chat(self, names: list[str], call_id: str = "") -> list[Message]:
        calls = [{**_tool(name=name, arguments=_ARGUMENTS), **({"id": call_id} if call_id else {})} for name in names]
        result = {"role": "tool", "content": OTHER_MARK, **({"tool_call_id": call_id} if call_id else {})}
        return self._in_form([USER, {"role": "assistant", "content": "", "tool_calls": calls}, result])

    def _show(self, messages: list[Message]) -> str:
        return self._template.probe(messages, self.probe_tools)

    def _in_form(self, messages: list[Message]) -> list[Message]:
        messages = _linked(messages, renumber=True) if self._needs_ids else messages
        if not self._needs_strings:
            return messages
        return [
            {**message, "tool_calls": list(map(_with_json_arguments, message["tool_calls"]))}
            if message.get("tool_calls")
            else message
            for message in messages
        ]


def is_tool_use(message: Message) -> bool:
    """Return whether a message has a tool call or is a tool result."""
    return message["role"] == "tool" or bool(message.get("tool_calls"))


def as_user(messages: list[Message], role: str, form: str) -> list[Message]:
    """Turn the messages of a role into user messages, and join adjacent ones so that roles still alternate."""
    result: list[Message] = []
    for message in messages:
        turn = {"role": "user", "content": form.format(message["content"])} if message["role"] == role else message
        if result and turn["role"] == result[-1]["role"] == "user":
            turn = {"role": "user", "content": f"{result.pop()['content']}\n\n{turn['content']}"}
        result.append(turn)
    return result


def tool_use_as_text(messages: list[Message], tools: list[Any]) -> list[Message]:
    """Write tool definitions, calls and results into ordinary messages. Data version 1 depends on the exact text."""
    plain = list(map(_calls_as_text, messages))
    return as_user(_definitions_as_text(plain, tools) if tools else plain, "tool", _RESULT)


def _calls_as_text(message: Message) -> Message:
    plain = dict(message)
    calls = [json.dumps(call["function"], ensure_ascii=False) for call in plain.pop("tool_calls", [])]
    parts = [plain["content"], *(f"<tool_call>\n{call}\n</tool_call>" for call in calls)]
    return {**plain, "content": "\n".join(filter(None, parts))}


def _definitions_as_text(messages: list[Message], tools: list[Any]) -> list[Message]:
    has_system = messages[0]["role"] == "system"
    system = messages[0]["content"] + "\n\n" if has_system else ""
    listed = "\n".join(json.dumps(tool["function"], ensure_ascii=False) for tool in tools)
    return [{"role": "system", "content": f"{system}<tools>\n{listed}\n</tools>"}, *messages[has_system:]]


def _tool(**function: Any) -> dict[str, Any]:
    return {"type": "function", "function": function}


def _calls(messages: list[Message]) -> list[Any]:
    return [call for message in messages for call in message.get("tool_calls", ())]


def _with_json_arguments(call: Any) -> Any:
    arguments = call["function"]["arguments"]
    text = arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)
    return {**call, "function": {**call["function"], "arguments": text}}


def _call_id(number: int) -> str:
    return f"call{number:05}"  # nine letters and digits, the strictest rule among published templates


def _answered(calls: list[Any], result: Message) -> int:
    """Return the index of the call that a result answers: by ID, else by name, else the first."""
    by_id = (index for index, call in enumerate(calls) if "id" in call and call["id"] == result.get("tool_call_id"))
    by_name = (index for index, call in enumerate(calls) if call["function"]["name"] == result.get("name"))
    return next(by_id, next(by_name, 0))


def _linked(messages: list[Message], *, renumber: bool) -> list[Message]:
    """Give each call an ID, and each result the ID and name of its call."""
    linked, numbers = [], count()
    waiting: list[Any] = []
    ids: list[str] = []
    for message in messages:
        fields: Message = {}
        if message.get("tool_calls"):
            waiting = list(message["tool_calls"])
            ids = [_call_id(next(numbers)) if renumber or "id" not in call else call["id"] for call in waiting]
            fields = {"tool_calls": [{**call, "id": name} for call, name in zip(waiting, ids, strict=True)]}
        elif message["role"] == "tool" and waiting:
            index = _answered(waiting, message)
            name = waiting.pop(index)["function"]["name"]
            fields = {"tool_call_id": ids.pop(index), "name": message.get("name", name)}
        linked.append({**message, **fields})
    return linked


def _consecutive(messages: list[Message]) -> list[Message]:
    """Give each call its own message, followed by its result."""
    result, pending = [], messages[::-1]
    while pending:
        message = pending.pop()
        calls = list(message.get("tool_calls", ()))
        if len(calls) < 2:
            result.append(message)
            continue
        if len(list(takewhile(lambda turn: turn["role"] == "tool", reversed(pending)))) < len(calls):
            raise RecordError("parallel tool calls without results, and the template takes one call per message")
        while calls:
            answer = pending.pop()
            result += [{**message, "tool_calls": [calls.pop(_answered(calls, answer))]}, answer]
            message = {"role": "assistant", "content": "", "weight": message["weight"]}
    return result
