"""Decide whether the trained head of a classifier fits the labels of the data. Imports no tensor library."""

from collections.abc import Sequence
from typing import Final

from isles.proto.errors import shown

LABELS_SHOWN: Final = 5


def fitted_classes(own: Sequence[str], labels: Sequence[str]) -> list[str] | None:
    """Return the classes of a head with the outputs `own`, as `labels` spells them; None if it does not fit.

    A single score stands for two classes, and is the logit of the second.
    """
    if not own:
        return None
    if set(labels) <= set(own):
        return list(own)
    spelling = {label.casefold(): label for label in labels}
    respelt = [spelling.get(name.casefold(), name) for name in own]
    if set(labels) <= set(respelt) and len(set(respelt)) == len(own):
        return respelt
    numbers = _numbers(max(2, len(own)))
    if _is_unnamed(own):
        if set(labels) <= set(numbers):
            return numbers
        return list(labels) if len(labels) == len(numbers) else None
    is_numbered_otherwise = any(name.isdecimal() for name in own)
    return numbers if set(labels) == set(numbers) and not is_numbered_otherwise else None


def head_warnings(model: str, own: Sequence[str], classes: Sequence[str], *, is_kept: bool) -> list[str]:
    """Say why a trained head is replaced, or which order of its outputs is assumed."""
    if not own:
        return []
    if not is_kept:
        outputs = "a single score" if len(own) == 1 else f"{len(own)} labels ({_listed(own)})"
        reason = f"it has {outputs}, and the run has {len(classes)} ({_listed(classes)})"
        return [f"The trained head of {model} is replaced: {reason}. To keep it, give the data its labels."]
    has_same_names = [name.casefold() for name in own] == [name.casefold() for name in classes]
    if has_same_names or (_is_unnamed(own) and list(classes) == _numbers(len(classes))):
        return []
    meaning = f"its outputs {_listed(own)} are taken to mean {_listed(classes)}"
    if len(own) == 1:
        meaning = f"a high score is taken to mean {shown(classes[1])}"
    return [f"The trained head of {model} is kept, and {meaning}. If that is wrong, number the labels as it does."]


def _is_unnamed(own: Sequence[str]) -> bool:
    return len(own) == 1 or [name.removeprefix("LABEL_") for name in own] == _numbers(len(own))


def _numbers(count: int) -> list[str]:
    return [str(number) for number in range(count)]


def _listed(labels: Sequence[str]) -> str:
    return ", ".join(map(shown, labels[:LABELS_SHOWN])) + (", ..." if len(labels) > LABELS_SHOWN else "")
