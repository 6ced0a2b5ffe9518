"""Select the answers to train on in preference data: the chosen one of a pair, and those that a label calls good."""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any, Final

from isles.proto.errors import UsageError
from isles.workers.trainer.data.notes import RecordError, UnwantedError
from isles.workers.trainer.data.records.dialects import is_chat, role_of
from isles.workers.trainer.data.records.values import (
    FALSE,
    TRUE,
    as_flag,
    as_object,
    as_text,
    column_key,
    common_prefix,
    parsed_cell,
    take,
)
from isles.workers.trainer.data.settings import DataSettings

CHOSEN: Final = ("chosen", "chosen_response", "response_chosen", "preferred_output")
REJECTED: Final = ("rejected", "rejected_response", "response_rejected", "non_preferred_output")
LABELS: Final = ("label", "kto_tag", "chosen", "weight")
NO_LABELS: Final = "none"
"""The value of --label-column that turns the labels off."""

CLASS_ROWS_MIN: Final = 5
"""Fewer ratings may all be of one answer by chance."""
RATED_RECORDS_KEPT: Final = 50
"""Enough records of a stream's sample to show that its answers vary."""

MISSING: Final = frozenset({"", "none", "null", "nan", "na", "n/a", "#n/a", "-", "?"})
"""Ways to write that a row has no label."""

NO_PROMPT: Final = "a preference pair without a prompt; name the prompt's column with --prompt-column"


def split_text_pair(chosen: str, rejected: str) -> tuple[str, str]:
    """Return the prompt that two texts start with, and the rest of the chosen one."""
    if chosen == rejected:
        raise UnwantedError("the chosen and rejected texts are the same")
    shared = common_prefix(chosen, rejected)
    # The answers may start alike too, so cut after the last speaker of a transcript, or else before a whole word.
    speakers = [match.end() for match in re.finditer(r"\n\nAssistant:", shared)]
    word = re.match(r"(?s).*\S(?=\s)", shared)
    end = speakers[-1] if speakers else word.end() if word else len(shared)
    if not shared.strip():
        raise RecordError(NO_PROMPT)
    return chosen[:end], chosen[end:]


def split_chat_pair(prompt: Any, chosen: Any, rejected: Any) -> tuple[list[Any], list[Any], bool]:
    """Return the history, the chosen messages that follow it, and whether the history covers `prompt`.

    Each argument is text or a list of messages. The answers may repeat the prompt, or hold it in place of `prompt`.
    """
    history, chosen, rejected = _turns(prompt, "user"), _turns(chosen, "assistant"), _turns(rejected, "assistant")
    is_covered = True
    if role_of(chosen[0]) != "assistant" and (isinstance(prompt, str) or _shared(history, chosen) == len(history)):
        is_covered = not isinstance(prompt, str) or any(_said(turn)[1] == prompt.strip() for turn in chosen)
        history = []
    elif history and role_of(history[-1]) == "assistant":  # a whole chat, which may end with one of the two answers
        if any(_shared(history[-1:], answer[-1:]) for answer in (chosen, rejected)):
            history = history[:-1]
        if role_of(chosen[0]) != "assistant" and _shared(history, chosen) == len(history):
            history = []
    # Replies that both sides share, and those before the last user message, are not what was preferred.
    asked = max((index + 1 for index, turn in enumerate(chosen) if role_of(turn) == "user"), default=0)
    cut = min(_shared(chosen, rejected) or asked, len(chosen) - 1)
    if not history and not cut and role_of(chosen[0]) == "assistant":
        raise RecordError(NO_PROMPT)
    return [*history, *chosen[:cut]], chosen[cut:], is_covered


def repeats_prompt(prompt: Any, reply: Any) -> bool:
    """Return whether `reply` is a whole chat that already holds `prompt`, which is text or a list of messages."""
    if not is_chat(reply) or role_of(reply[0]) == "assistant":
        return False
    if isinstance(prompt, str):
        return any(_said(turn)[:2] == ("user", prompt.strip()) for turn in reply)
    return is_chat(prompt) and _shared(prompt, reply) == len(prompt) < len(reply)


def _turns(value: Any, role: str) -> list[Any]:
    return value if is_chat(value) else [] if value is None else [{"role": role, "content": value}]


def _said(turn: Any) -> tuple[Any, ...]:
    fields = as_object(turn, "message")
    content = take(fields, "content", "value", "text")
    return role_of(turn), content.strip() if isinstance(content, str) else content, fields.get("tool_calls") or None


def _shared(first: list[Any], second: list[Any]) -> int:
    """Return the number of messages that two chats start with."""
    pairs = enumerate(zip(first, second, strict=False))
    return next((index for index, (one, other) in pairs if _said(one) != _said(other)), min(len(first), len(second)))


def class_records(records: Sequence[Any]) -> list[Any]:
    """Return the first records that show whether a column of labels holds classes, scores or ratings."""
    classes = [one for name in LABELS for one in islice((one for one in records if _has_class(one, name)), 1)]
    return [*classes, *islice((one for one in records if _is_boolean(_row(one).get("label"))), RATED_RECORDS_KEPT)]


def _row(record: Any) -> dict[str, Any]:
    return {column_key(name): value for name, value in record.items()} if isinstance(record, dict) else {}


def _has_class(record: Any, name: str) -> bool:
    values = (item for key, item in record.items() if column_key(key) == name) if isinstance(record, dict) else ()
    return any(
        not isinstance(item, RecordError) and column_key(str(item)) not in MISSING and as_flag(item) is None
        for item in values
    )


def _is_boolean(value: Any) -> bool:
    return str(value).strip().lower() in TRUE + FALSE


class AnswerLabels:
    """Finds the records whose answer is labelled as bad, as in the unpaired preference data of KTO.

    `answers` are the columns that may hold the answer, unless the settings name one.
    """

    def __init__(self, settings: DataSettings, answers: Sequence[str]) -> None:
        self._settings, self._given = settings, column_key(settings.label_column)
        self._answers = [*filter(None, map(column_key, (settings.completion_column, settings.text_column))), *answers]
        self._names = () if self._given == NO_LABELS else (self._given,) if self._given else LABELS
        self._records: Callable[[], Iterable[Any]] = tuple
        self._is_binary: dict[str, bool] = {}
        self._is_rating = False

    def start_file(self, records: Callable[[], Iterable[Any]]) -> None:
        """Begin another file. `records` reads it again from the start."""
        self._records, self._is_binary, self._is_rating = records, {}, False

    def check(self, row: dict[str, Any], columns: Iterable[str], place: str) -> bool:
        """Remove the label from a row, and return whether it rates an answer. Classes and scores stay in the row.

        Raises:
            RecordError: If the answer is labelled as bad.
            UsageError: If the column that --label-column names is missing or holds something else, or if a column
                that it does not name may hold two classes.
        """
        if self._given in self._names and as_flag(row.get(self._given)) is None:
            if self._given in row or self._given not in map(column_key, columns):
                found = f"holds {as_text(row[self._given])[:40]!r}" if self._given in row else "is missing"
                raise UsageError(
                    f"{place}: the column {self._given!r} {found}. With text data, --label-column names a column of "
                    "true and false, or 1 and 0, that marks good and bad answers. Fix it, or leave out the flag."
                )
            raise UnwantedError(f"empty {self._given}")
        is_rated = False
        for name in self._names:
            if name in row and (flag := as_flag(row[name])) is not None and self._is_label(name, row[name]):
                if name == "label" and (not flag or self._settings.streaming):  # a sample may lack the other value
                    self._check_rating(row[name], place)
                del row[name]
                if not flag:
                    raise UnwantedError(
                        f"{name!r} marks the answer as bad; to learn from bad answers, use TRL's KTOTrainer with "
                        f"IslesCallback; if the column means something else, pass --label-column {NO_LABELS}"
                    )
                is_rated = is_rated or name != "weight"
        return is_rated

    @property
    def is_given(self) -> bool:
        """Whether --label-column names a column, which then applies to every layout."""
        return self._given in self._names

    def _is_label(self, name: str, value: Any) -> bool:
        """Tell 0 and 1 as labels from 0 and 1 as two of many classes or scores, by the rest of the file."""
        if self._given or name == "weight" or str(value).strip().lower() in ("true", "false"):
            return True
        if name not in self._is_binary:
            self._is_binary[name] = not any(_has_class(record, name) for record in self._records())
        return self._is_binary[name]

    def _check_rating(self, value: Any, place: str) -> None:
        """Raise UsageError unless `label` is known to rate the answers. As a rating, it would drop one class."""
        if self._given or self._is_rating or not self._settings.data_rules.refuses_doubtful_labels:
            return
        if not _is_boolean(value) or self._decides_answer():
            raise UsageError(
                f"{place}: the column 'label' holds {value!r}, which may be a class or a rating of the answer. Pass "
                f"--label-column {NO_LABELS} to train on all rows, or --label-column label to skip the bad answers."
            )
        self._is_rating = True

    def _decides_answer(self) -> bool:
        """Return whether true and false each come with a single answer, as classes do."""
        seen = {True: Counter[str](), False: Counter[str]()}
        for row in map(_row, self._records()):
            if _is_boolean(row.get("label")):
                answer: Any = parsed_cell(next((row[name] for name in self._answers if name in row), None))
                answers = seen[bool(as_flag(row["label"]))]
                answers[str(answer[-1] if is_chat(answer) else answer)] += 1
                if len(answers) > 1:
                    return False
        # A file may hold one class, and a stream must be refused by its sample, however small.
        return self._settings.streaming or max(answers.total() for answers in seen.values()) >= CLASS_ROWS_MIN
