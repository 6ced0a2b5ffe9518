"""Interpret the label of a classifier's example, by the same rules for every file format."""

import re
import unicodedata
from collections.abc import Collection
from typing import Any, Final, Literal

from isles.proto.errors import shown
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.records.values import as_text, parsed_cell
from isles.workers.trainer.data.versions import DATA_VERSION, DataRules

MISSING: Final = frozenset({"", "nan", "#n/a", "<na>", "null", "\\n"})
"""How tables write a missing value. `None` and `NA` are not listed, since they also occur as labels."""
WHOLE_NUMBER: Final = re.compile(r"(-?\d+)[.,]0{1,2}")
"""pandas writes integers like this if their column has a missing value."""
INTEGER: Final = re.compile(r"[-+]?\d+")
FAILED_FORMULA: Final = re.compile(r"#[A-Z/0]+[!?]")
PLACEHOLDER: Final = re.compile(r"-(1|100|99+)|[-\u2013\u2014?._]+|n/?a|none|unknown|unlabell?ed", re.IGNORECASE)
"""Common placeholders for "no label". Each of these is a class in some data, so the other labels decide."""

_WIDE_SIGNS: Final = {"\uff0b": "+", "\uff0d": "-", "\u2212": "-", "\uff0e": "."}
_ITEM: Final = r"""(?:'[^']*'|"[^"]*"|-?\d[\d.]*+(?!-)|True|False|np\.\w+\([^)]*\))"""
_ITEMS: Final = rf"\s*+(?:{_ITEM}[\s,]*+)*+"
_LIST: Final = re.compile(rf"\[{_ITEMS}\]|\{{{_ITEMS}\}}|\((?=.*,){_ITEMS}\)|\[[^\],]+,[^\]]+\]")


def label_text(value: Any, data_version: int = DATA_VERSION) -> str:
    """Return a label in the same spelling for every file format; empty if it is missing."""
    text = unicodedata.normalize("NFC", as_text(value)).strip()
    if DataRules(data_version).reads_non_ascii_numbers and not text.isascii():
        text = _ascii_number(text)
    if text.lower() in MISSING:
        return ""
    if text.lower() in ("true", "false"):
        return text.lower()
    return match[1] if (match := WHOLE_NUMBER.fullmatch(text)) else text


def _ascii_number(text: str) -> str:
    """Respell a number that has full-width or other decimal digits. Return any other text unchanged."""
    plain = "".join(str(unicodedata.decimal(one, "")) or _WIDE_SIGNS.get(one, one) for one in text)
    return plain if re.fullmatch(r"[-+]?\d+([.,]\d+)?", plain) else text


def is_written_list(value: Any) -> bool:
    """Recognise a list, tuple, set or array that was saved as text. `[POS]` and `(0, 5]` are names of classes."""
    return isinstance(value, str) and _LIST.fullmatch(value.strip()) is not None


def image_label(value: Any, data_version: int = DATA_VERSION) -> str:
    """Return the only label of an image; empty if it has none or several."""
    value = parsed_cell(value) if is_written_list(value) else value
    items = value if isinstance(value, list) else [value]
    items = [item for item in items if isinstance(item, str | int | float) and not is_written_list(item)]
    labels = {label_text(item, data_version) for item in items} - {"", "-1"}
    return labels.pop() if len(labels) == 1 else ""


def placeholder_meaning(label: str, training_labels: Collection[str]) -> Literal["class", "no label", "unclear"]:
    """Decide what a match of `PLACEHOLDER` means among the labels of the training data."""
    others = [name for name in training_labels if name and not PLACEHOLDER.fullmatch(name)]
    numbers = {int(name) for name in others if INTEGER.fullmatch(name)}
    if label not in training_labels:
        return "no label"
    if not others:
        return "unclear"
    if INTEGER.fullmatch(label):
        if label == "-1" and (numbers == {1} or -2 in numbers):
            return "class"
        return "no label" if label != "-1" or not numbers or numbers >= {0, 1, 2} else "unclear"
    if label[0].isalpha():
        return "no label" if len(numbers) == len(others) else "unclear"
    return "no label" if all(any(map(str.isalnum, name)) for name in others) else "unclear"


def note_doubtful_labels(labels: Collection[str], notes: Notes) -> None:
    """Warn of classes that may stand for no label, for several, or for another class."""
    known = set(labels)
    words = {label for label in known if not INTEGER.fullmatch(label)}
    strays = words if 2 * len(words) < len(known) else set()
    spellings: dict[str, str] = {}
    for label in sorted(known):
        if (first := spellings.setdefault(unicodedata.normalize("NFKC", label).casefold(), label)) != label:
            place = f"{shown(first)} and {shown(label)}"
            notes.add("Kept", "label", "differs from another only in case or width", place, "Spell one class alike.")
        is_placeholder = PLACEHOLDER.fullmatch(label) and placeholder_meaning(label, known) != "class"
        if is_placeholder or label in strays or FAILED_FORMULA.fullmatch(label):
            remedy = "If it is no class, leave the label of those rows empty."
            notes.add("Kept", "label", 'may mean "no label"', shown(label), remedy)
        parts = {part.strip() for part in re.split(r"[,;|]", label)}
        if len(parts) > 1 and parts <= known:
            remedy = "Each is a class of its own. For several labels per row, write a custom task."
            notes.add("Kept", "label", "looks like a list of other labels", shown(label), remedy)
