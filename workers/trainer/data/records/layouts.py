"""Recognise the layout of a record by its columns, and convert the record to a standard form.

Each step removes the columns that it uses from the row, and those that remain are named in a warning.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache
from itertools import islice
from typing import Any, Final

from isles.proto.errors import UsageError, shown
from isles.proto.runtime.advice import advised
from isles.workers.trainer.data.notes import Notes, RecordError, UnwantedError
from isles.workers.trainer.data.records.content import (
    IGNORED_LABEL,
    Chat,
    Completion,
    Content,
    Details,
    Document,
    Tokens,
    to_tokens,
)
from isles.workers.trainer.data.records.dialects import (
    is_chat,
    is_parts,
    report_json,
    role_of,
    standard_messages,
    standard_tools,
)
from isles.workers.trainer.data.records.fields import HARMLESS, MEDIA, Report, check_no_media
from isles.workers.trainer.data.records.messages import (
    MESSAGES_MAX,
    Message,
    has_other_text,
    is_trained,
    to_arguments,
    to_content,
    to_message,
    to_tools,
)
from isles.workers.trainer.data.records.nested import NestedColumns, field_names
from isles.workers.trainer.data.records.preferences import (
    CHOSEN,
    LABELS,
    REJECTED,
    AnswerLabels,
    repeats_prompt,
    split_chat_pair,
    split_text_pair,
)
from isles.workers.trainer.data.records.text_column import lone_text_column
from isles.workers.trainer.data.records.values import (
    as_flag,
    as_json,
    as_list,
    as_object,
    as_text,
    column_key,
    is_empty,
    parsed_cell,
    take,
    with_json_values,
)
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.split_column import may_mark_splits

__all__ = ["IGNORED_LABEL", "Chat", "Completion", "Content", "Document", "Layouts", "Message", "Tokens", "is_trained"]

Columns = dict[str, list[tuple[str, ...]]]
Row = dict[str, Any]

COLUMNS: Final[Columns] = {
    "text": [("text",)],
    "prompt_completion": [("prompt",), ("completion", "response")],
    "instruction": [("instruction",), ("output", "response")],
    "messages": [("messages",)],
    "sharegpt": [("conversations", "conversation")],
    "tokens": [("input_ids",)],
}
"""The required columns of each layout, each with its accepted names."""

CHATS: Final = ("messages", "conversations", "conversation")
QUESTIONS: Final = ("instruction", "prompt", "question", "query", "problem", "input")
ANSWERS: Final = ("output", "response", "completion", "solution", "answer", *CHOSEN)
"""A record that fits no layout above is read as an instruction, from the first question and answer that it has."""

TOKEN_MASKS: Final = ("completion_mask", "assistant_masks")
OPTIONAL: Final = (
    "system", "system_prompt", "context", "history", "tools", "functions", "labels", "attention_mask", "loss_mask",
    "file_name",
)  # fmt: skip
"""Further columns that a conversion looks at. Streaming may not fetch a column that no list here names."""
ADDED_TEXT: Final = {
    "prompt_completion": ("system", "system_prompt", "input"),
    "instruction": ("system", "system_prompt", "input", "context"),
    "messages": ("system", "system_prompt"),
    "sharegpt": ("system", "system_prompt"),
}
"""The optional columns whose text each layout adds to a prompt."""
UNSUPPORTED: Final = {
    ("completions", "labels"): "stepwise labels are for reward models. Join the good steps into one completion",
    ("segments",): "labelled segments are not supported. Tokenise them, and pass input_ids and labels",
    ("role", "content"): "the record is a single message. Put the messages of each chat in one list",
    ("from", "value"): "the record is a single message. Put the messages of each chat in one list",
}
"""Columns of known formats that isles does not train on, with the cause and the remedy."""

PROBED_RECORDS: Final = 100
"""The first records of a file, which decide whether it has a lone text column."""

OTHER_COLUMNS: Final = (
    "Such values are not trained on. To use one, move it into the text, or choose the columns with --text-column, or "
    "with --prompt-column and --completion-column."
)


class Layouts:
    """The layouts and column names that the settings allow. Warnings about records are added to `notes`."""

    def __init__(self, settings: DataSettings, notes: Notes | None = None) -> None:
        self.settings = settings
        self._notes = notes or Notes()
        self._nested = NestedColumns(settings)
        self._labels = AnswerLabels(settings, (*ANSWERS, *CHATS))
        pair = [settings.prompt_column, settings.completion_column]
        layout: str = settings.layout
        if layout == "auto" and (settings.text_column or any(pair)):
            layout = "text" if settings.text_column else "prompt_completion"
        self._layout, self._columns = layout, COLUMNS
        if layout != "auto":
            given, unused = (
                (pair, [settings.text_column]) if len(COLUMNS[layout]) == 2 else ([settings.text_column], pair)
            )
            if any(unused):
                raise UsageError(
                    f"The {layout} layout does not use column {max(unused)!r}. Pass --prompt-column and "
                    "--completion-column for prompt_completion and instruction, and --text-column for other layouts."
                )
            self._columns = {layout: _named(given, COLUMNS[layout])}
        self._rules = settings.data_rules
        self._fallback: Columns = {}
        if self._rules.reads_questions_and_answers and layout in ("auto", "prompt_completion", "instruction"):
            self._fallback = {"instruction" if layout == "auto" else layout: _named(pair, [QUESTIONS, ANSWERS])}
        self._finds_text = (
            self._rules.finds_lone_text_column and self._layout in ("auto", "text") and not settings.text_column
        )
        self._file_text_column: Callable[[], str | None] | None = None
        answer_column = column_key(settings.completion_column or settings.text_column)
        self._reads_pairs = self._rules.reads_annotations and not (
            settings.completion_column or layout in ("text", "tokens") or answer_column in CHOSEN + REJECTED
        )

    def matching(self, columns: Iterable[str]) -> list[str]:
        """Return the layouts whose required columns are all present."""
        present = set(map(column_key, columns))
        present |= self._nested.within(present)
        is_pair = self._reads_pairs and present.intersection(CHOSEN) and present.intersection(REJECTED)
        return _matching(self._columns, present) or _matching(self._fallback, present) or ["messages"] * bool(is_pair)

    def may_read(self, column: str) -> bool:
        """Return whether a column's name can give it a part in the conversion of some record."""
        settings = self.settings
        given = (settings.text_column, settings.prompt_column, settings.completion_column, settings.label_column)
        required = (name for layout in COLUMNS.values() for names in layout for name in names)
        known = {*required, *CHATS, *QUESTIONS, *ANSWERS, *REJECTED, *LABELS, *TOKEN_MASKS, *OPTIONAL, *MEDIA}
        known = known.union(map(column_key, filter(None, given)), *UNSUPPORTED)
        return column_key(column) in known or bool(self._nested.within([column])) or may_mark_splits(column, settings)

    def is_message(self, record: Any) -> bool:
        """Return whether an item of a JSON array is a message of a chat, rather than a record."""
        if not self._rules.standardises_chats or not is_chat([record]):
            return False
        return not self.matching(record) or (self._layout == "auto" and len(record) == 2)  # only `role` and `text`

    def holds_records(self, name: str, items: list[Any]) -> bool:
        """Return whether an array of objects in a JSON file's outer object holds records, as in `{"data": [...]}`."""
        is_record_field = self._rules.standardises_chats and ((name,) in UNSUPPORTED or self.is_message(items[0]))
        return bool(self.matching(items[0]) or self.text_column(items[:PROBED_RECORDS])) and not is_record_field

    def maps_ids_to_records(self, fields: Row) -> bool:
        """Return whether a JSON file's outer object, which fits no layout, has only objects with a key in common."""
        records = list(fields.values())
        if not self._rules.reads_records_by_id or len(records) < 2 or any(type(one) is not dict for one in records):
            return False
        return bool(set(records[0]).intersection(*records[1:PROBED_RECORDS]))

    def text_column(self, records: Iterable[Any]) -> str | None:
        """Return the lone text column of records that fit no layout and are no part of a conversation; or None."""
        if not self._finds_text:
            return None
        rows = [record for record in records if isinstance(record, dict)]
        names = {column_key(name) for row in rows for name in row}
        is_unsupported = any(names.issuperset(columns) for columns in UNSUPPORTED)
        if self.matching(names) or is_unsupported or names.intersection(QUESTIONS + CHATS + CHOSEN + REJECTED):
            return None
        return lone_text_column(rows)

    def start_file(self, records: Callable[[], Iterable[Any]], *, is_block: bool = False) -> None:
        """Begin another file. `records` reads it again, for decisions that need a whole column.

        A block may have records of several files, so each of them shows its own text column.
        """
        self._labels.start_file(lambda: map(self._nested.flatten, records()))
        self._file_text_column = None
        if not is_block:
            self._file_text_column = cache(lambda: self.text_column(_first_records(records())))

    def convert(self, record: Any, place: str) -> tuple[str, Content]:
        """Return a record's layout and content.

        Raises:
            UsageError: If the columns match no layout, or several.
            RecordError: If the values cannot be trained on.
        """
        if isinstance(record, Document | Tokens):
            return "text" if isinstance(record, Document) else "tokens", record
        if isinstance(record, str):
            return "text", Document([record])
        if record is None or record in ({}, []):
            raise UnwantedError("empty record")
        if is_chat(record):
            record = {self._columns.get(self._layout, COLUMNS["messages"])[0][0]: record}
        if not isinstance(record, dict):
            raise UsageError(f"{place}: expected a JSON object but found {shown(record)}. Fix or remove the record.")
        record = with_json_values(record) if self._rules.trains_json_values else record
        record, report = self._nested.complete(record), Report(self._notes, place)
        row = {column_key(name): value for name, value in record.items() if value not in (None, "")}
        replaced = {name: value for name, value in record.items() if row.get(column_key(name)) is not value}
        report.ignored("column", replaced, "Another column has the same name, apart from case. Rename one of them.")
        if not self._rules.reads_annotations:
            (layout, values), is_rated = self._select(record, row, report), False
        else:
            layout, values, is_rated = self._read(record, row, report)
        found, content = self._content(layout, values, row, report)
        if is_rated and isinstance(content, Chat):
            _keep_last_answer(content.messages)
        if isinstance(content, Chat | Completion):
            content = replace(content, details=_details(content, found, values, record))
        kept = f" This run keeps the rules that it started with; {advised('data')} shows what a new run would read."
        report.ignored("column", row, OTHER_COLUMNS if self._rules.reads_annotations else OTHER_COLUMNS + kept)
        return found, content

    def _select(self, record: Row, row: Row, report: Report) -> tuple[str, list[Any]]:
        """Return the layout, and the values of its required columns."""
        for columns in (self._columns, self._fallback):
            if layouts := _matching(columns, row) or _matching(columns, map(column_key, record))[:1]:
                break
        else:
            return self._only_column(record, row, report.place)
        if len(layouts) > 1:
            raise UsageError(
                f"{report.place}: the layout is ambiguous. The columns are {_listed(record)}. "
                f"Choose with {' or '.join(f'--layout {layout}' for layout in layouts)}."
            )
        required, present = columns[layouts[0]], list(map(column_key, record))
        if columns is self._fallback:  # an empty cell must not make another column the question or the answer
            required = [(next(name for name in names if name in present or name in row),) for names in required]
        chosen = [next((name for name in names if name in row), names[0]) for names in required]
        values = [row.get(name) for name in chosen]
        if values[-1] is None or (values[0] is None and columns is self._fallback):
            raise UnwantedError(f"empty {chosen[-1 if values[-1] is None else 0]}")
        for name in chosen:
            row.pop(name, None)
        return layouts[0], values

    def _only_column(self, record: Row, row: Row, place: str) -> tuple[str, list[Any]]:
        """Select the one column that holds a chat or text, whatever its name."""
        if self._layout in ("auto", "messages", "sharegpt") and not self.settings.text_column:
            chats = [name for name, value in row.items() if is_chat(_nested(value))]
            if len(chats) == 1 and chats[0] not in (*QUESTIONS, *REJECTED):
                return "messages", [row.pop(chats[0])]
        if not row:
            raise UnwantedError("empty record")
        column = self._file_text_column() if self._file_text_column else self.text_column([record])
        if column in row:
            return "text", [row.pop(column)]
        if (column and column in map(column_key, record)) or (self._finds_text and self._is_blank(record, row)):
            raise UnwantedError("empty text")
        expected = " or ".join(" + ".join(names[0] for names in required) for required in self._columns.values())
        causes = [f"{cause}." for names, cause in UNSUPPORTED.items() if row.keys() >= set(names)]
        cause = f"cannot tell what to train on. The columns are {_listed(record)}; expected {expected}."
        texts = {name for name in row.keys() - HARMLESS if isinstance(row[name], str)}
        if not causes and row.keys() & set(QUESTIONS) and not row.keys() & set(ANSWERS) and texts <= set(QUESTIONS):
            cause += " There is a prompt but no answer: prompts alone are for online methods such as TRL's GRPOTrainer."
        remedy = "Choose with --text-column, or with --prompt-column and --completion-column."
        if self.settings.reading() != DataSettings().reading():
            remedy += " In a mixture, repeat a flag to give each --data its own value."
        raise UsageError(f"{place}: {causes[0] if causes else f'{cause} {remedy}'}")

    def _is_blank(self, record: Row, row: Row) -> bool:
        """Return whether a record of a block would have a lone text column, if its one empty cell were filled."""
        empty = [name for name in record if column_key(name) not in row]
        return not self._file_text_column and any(self.text_column([{**record, name: "text"}]) for name in empty)

    def _read(self, record: Row, row: Row, report: Report) -> tuple[str, list[Any], bool]:
        """Do what `_select` does, under the rules of version 2. Also return whether only the last answer was rated."""
        pair = self._preferred(record, row, report)
        layout, values = pair or self._select(record, row, report)
        if layout == "text" and self.settings.layout == "auto" and is_chat(_nested(values[0])):
            layout = "messages"
        is_rated = bool(pair) and "history" in row
        if self._labels.is_given or not (pair or layout == "text"):
            is_rated |= self._labels.check(row, record, report.place)
        return layout, values if layout == "text" else self._interpret(layout, values, row, report), is_rated

    def _interpret(self, layout: str, values: list[Any], row: Row, report: Report) -> list[Any]:
        """Refuse media, and parse nested values."""
        check_no_media(row)
        if layout == "tokens":
            return values
        if "system_prompt" in row:
            row["system"] = take(row, "system", "system_prompt")
        row.update({name: parsed_cell(row[name]) for name in ("tools", "functions", "history") if name in row})
        if len(values) == 1:
            if not isinstance(chat := _unwrapped(_nested(values[0]), row, report), list):
                raise (UnwantedError if is_empty(chat) else RecordError)(
                    "the chat is not a list of messages in JSON or Python notation; repair it, or train on it as "
                    "plain text with --text-column"
                )
            return [chat]
        prompt = _unwrapped(_nested(values[0]), row, report)
        reply = _nested(values[1])
        if repeats_prompt(prompt, reply):
            prompt, reply, _ = split_chat_pair(prompt, reply, None)
        # Any other answer that is a whole chat is text to generate, unless the prompt is a chat too.
        if is_chat(reply) and not is_chat(prompt) and role_of(reply[0]) != "assistant":
            reply = values[1] if isinstance(values[1], str) else reply
        for name in ("input", "context"):
            if isinstance(row.get(name), dict | list) and not is_chat(prompt) and not is_chat(reply):
                row[name] = _as_json(row[name], report) if row[name] else ""
        return [_text_or_chat(prompt, "user", report), _text_or_chat(reply, "assistant", report)]

    def _preferred(self, record: Row, row: Row, report: Report) -> tuple[str, list[Any]] | None:
        """If the record is a preference pair, return its layout, its prompt and its chosen answer."""
        present = set(map(column_key, record))
        name = next((name for name in CHOSEN if name in present), None)
        if not self._reads_pairs or name is None or isinstance(row.get(name), bool):
            return None
        if as_flag(row.get(name)) is not None and present & (set(ANSWERS) - set(CHOSEN)):  # it labels another column
            return None
        given = column_key(self.settings.prompt_column or self.settings.text_column)
        if given and given not in present:
            return None
        names = (given,) if given else (*CHATS, *QUESTIONS, "context")
        source = next((name for name in names if name in row), "")
        if present.isdisjoint(REJECTED) and not is_chat(_nested(row.get(name))):
            return None
        if name not in row:
            raise UnwantedError(f"empty {name}")
        chosen, rejected = _nested(row.pop(name)), _nested(take(row, *REJECTED))
        prompt = _unwrapped(_nested(row.get(source)), row, report)
        layout = self._layout
        if layout not in ("prompt_completion", "instruction"):
            layout = "prompt_completion" if source in ("", "prompt") else "instruction"
        if is_chat(prompt) or is_chat(chosen):
            prompt, chosen, is_covered = split_chat_pair(prompt, chosen, rejected)
            for repeated in QUESTIONS if is_covered else ():
                if repeated in row and any(row[repeated] in as_object(turn, "message").values() for turn in prompt):
                    del row[repeated]
            source = source if is_covered else ""
        elif prompt is None:
            prompt, chosen = split_text_pair(as_text(chosen), as_text(rejected))
        elif all(isinstance(text, str) and text.startswith(str(prompt)) for text in (chosen, rejected)):
            chosen = chosen.removeprefix(str(prompt))
        row.pop(source, None)
        remedy = "To learn from the rejected answers too, use TRL's DPOTrainer with IslesCallback."
        report.changed("Used only the chosen answer of", "preference data", remedy)
        return layout, [prompt, chosen]

    def _content(self, layout: str, values: list[Any], row: Row, report: Report) -> tuple[str, Content]:
        first, last = values[0], values[-1]
        if layout == "text":
            return layout, Document([as_text(first)])
        if layout == "tokens":
            masks = (*TOKEN_MASKS, "loss_mask") if self._rules.reads_annotations else TOKEN_MASKS
            return layout, to_tokens(first, row, masks)
        if layout in ("messages", "sharegpt"):
            return layout, self._chat(as_list(first, "messages"), row, report)
        if isinstance(first, list) or isinstance(last, list):  # a prompt or completion that consists of messages
            prompt = first if isinstance(first, list) else [{"role": "user", "content": first}]
            reply = last if isinstance(last, list) else [{"role": "assistant", "content": last}]
            history = [{**as_object(turn, "message"), "weight": 0} for turn in prompt]
            return "messages", self._chat([*history, *reply], row, report)
        if layout == "prompt_completion":
            parts = list(map(as_text, (take(row, "system"), first, take(row, "input"))))
            return layout, Completion("\n\n".join(filter(None, parts)), as_text(last), Details(parts[0]))
        request = "\n\n".join(text for text in (as_text(first), as_text(take(row, "input", "context"))) if text.strip())
        turns = []
        for pair in [*as_list(take(row, "history"), "history"), [request, last]]:
            if not isinstance(pair, list) or len(pair) != 2:
                raise RecordError("history is not a list of pairs")
            turns += [{"role": "user", "content": pair[0]}, {"role": "assistant", "content": pair[1]}]
        return layout, self._chat(turns, row, report)

    def _chat(self, turns: list[Any], row: Row, report: Report) -> Chat:
        if len(turns) > MESSAGES_MAX:
            raise RecordError(f"more than {MESSAGES_MAX:,} messages")
        tools = take(row, "tools", "functions")
        if self._rules.standardises_chats:
            turns, tools = standard_messages(turns, report), standard_tools(tools)
        messages = [to_message(as_object(turn, "message"), report) for turn in turns]
        for message in messages if self._rules.trains_json_values else ():
            for call in message.get("tool_calls", ()):
                call["function"]["arguments"] = to_arguments(call["function"]["arguments"])
        if not any(map(is_trained, messages)):
            raise _why_no_reply(messages, row)
        if "system" in row and messages[0]["role"] != "system":
            messages.insert(0, {"role": "system", "content": to_content(row.pop("system"))})
        elif row.get("system") == messages[0]["content"]:
            del row["system"]
        return Chat(messages, to_tools(tools))


def _first_records(records: Iterable[Any]) -> Iterator[Any]:
    """Yield the start of a file, up to a malformed record. That is reported when its turn comes."""
    with suppress(UsageError):
        yield from islice(records, PROBED_RECORDS)


def _details(content: Chat | Completion, layout: str, values: list[Any], record: Row) -> Details:
    """Find the system prompt of a converted record, and its fields that are empty."""
    system_prompt, fields = content.details.system_prompt, list[str]()
    options = [
        key for name, value in record.items() if (key := column_key(name)) in ADDED_TEXT[layout] and is_empty(value)
    ]
    if isinstance(content, Chat):
        system_prompt = content.messages[0]["content"] if content.messages[0]["role"] == "system" else ""
        for message in content.messages:
            if not (message["content"].strip() or message.get("tool_calls") or message.get("reasoning_content")):
                (fields if message["role"] in ("user", "assistant") else options).append(f"{message['role']} message")
    if len(values) == 2 and is_empty(values[0]):
        fields = ["instruction" if layout == "instruction" else "prompt"]
    return Details(system_prompt, tuple(dict.fromkeys(fields)), tuple(dict.fromkeys(options)))


def _keep_last_answer(messages: list[Message]) -> None:
    """Make history of the replies before the last question. Other rows may rate those very replies as bad."""
    asked = max((index for index, message in enumerate(messages) if message["role"] == "user"), default=0)
    for message in filter(is_trained, messages[:asked]):
        message["weight"] = 0


def _why_no_reply(messages: list[Message], row: Row) -> RecordError:
    for name in filter(row.__contains__, ANSWERS):
        return RecordError(
            f"no assistant reply; to add one, pass the chat as --prompt-column, and --completion-column {name}"
        )
    if messages and is_trained({**messages[-1], "weight": 1}):
        return UnwantedError("no reply is marked to be trained")
    replies = [message for message in messages if message["role"] == "assistant"]
    is_misread = any(map(has_other_text, replies)) if replies else sum(one["role"] != "system" for one in messages) > 1
    return (RecordError if is_misread else UnwantedError)("no assistant reply")


def _named(given: list[str], defaults: list[tuple[str, ...]]) -> list[tuple[str, ...]]:
    return [(column_key(name),) if name else names for name, names in zip(given, defaults, strict=True)]


def _matching(columns: Columns, names: Iterable[str]) -> list[str]:
    present = set(names)
    return [layout for layout, required in columns.items() if all(map(present.intersection, required))]


def _listed(record: Row) -> str:
    return ", ".join(map(shown, field_names(record)[:50]))


def _nested(value: Any) -> Any:
    """Return a value that holds one message or a chat, possibly as text, as a chat. Return others unchanged."""
    decoded = parsed_cell(value)
    if role_of(decoded):
        return [decoded]
    is_request = isinstance(decoded, dict) and is_chat(decoded.get("messages"))
    return decoded if is_request or is_chat(decoded) else value


def _unwrapped(value: Any, row: Row, report: Report) -> Any:
    """Return the messages of a request, as in OpenAI's preference files, and add its other fields to `row`."""
    if not isinstance(value, dict) or not is_chat(value.get("messages")):
        return value
    fields = as_object(value, "request")
    messages = fields.pop("messages")
    report.ignored("column", {name: fields[name] for name in fields.keys() & row.keys()}, OTHER_COLUMNS)
    row.update(fields | row)
    return messages


def _as_json(value: Any, report: Report) -> str:
    text = as_json(value)
    report_json(report)
    return text


def _text_or_chat(value: Any, role: str, report: Report) -> Any:
    if is_parts(value):
        return [{"role": role, "content": value}]
    return _as_json(value, report) if isinstance(value, dict | list) and not is_chat(value) else value
