"""Recognise the names of splits, such as `train`, `TestSet` or `holdout`. Pure.

These rules decide which files a stored run trains on, so changing them needs a new `data_version`.
"""

import re
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Final

from isles.workers.trainer.data.versions import DataRules

SPLIT_WORDS: Final = {
    "train": {"train", "training"},
    "validation": {"validation", "valid", "val", "dev", "eval"},
    "test": {"test", "testing"},
}
_PLAIN: Final = {word: split for split, words in SPLIT_WORDS.items() for word in words}
_CERTAIN: Final = {"holdout": "test", "heldout": "test", "devtest": "test", "trainval": "train"}
_DOUBTFUL: Final = {"evaluation": "validation", "development": "validation", "tst": "test", "trn": "train"}
"""Words that are also topics or other abbreviations, so they need more evidence."""
_ALL: Final = _PLAIN | _CERTAIN | _DOUBTFUL

_WORD: Final = "(?P<word>" + "|".join(sorted(_ALL, key=len, reverse=True)) + ")"
_SET: Final = "(?:sets?|split|dataset)"
_DATA: Final = "(?:data|samples|examples|corpus|files?|images)"
_WHOLE: Final = re.compile(rf"(?:public|private)?{_WORD}(?:(?P<set>{_SET})|{_DATA}|[ab])?")
_ENDING: Final = re.compile(f"{_WORD}$")
_HUMP: Final = re.compile(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")


def split_word(name: str) -> str | None:
    """Return the split of the last plain split word in a name: `train_data_val.csv` is validation data."""
    return next(filter(None, map(_PLAIN.get, reversed(_tokens(name.lower())))), None)


def whole_split(name: str, *, is_expected: bool = False) -> str | None:
    """Return the split that a name spells without any other word. If one `is_expected`, doubtful words count."""
    match = _WHOLE.fullmatch("".join(_tokens(name)).lower())
    return _ALL[match["word"]] if match and (is_expected or match["set"] or match["word"] not in _DOUBTFUL) else None


def splits_of[Key: Hashable](paths: Mapping[Key, Sequence[str]], rules: DataRules) -> dict[Key, str | None]:
    """Return the split of each path of one source, given as the names of its folders and its file."""
    found = {key: next(filter(None, map(split_word, names)), None) for key, names in paths.items()}
    if not rules.finds_joined_split_names:
        return found
    names = {name for parts in paths.values() for name in parts}
    marks = {name: split for name in names if (split := split_word(name) or _joined_split(name))}
    has_training = "train" in marks.values()
    guesses = {name: split for name in names if has_training and (split := _likely_split(name))}
    doubtful: dict[str, str] = {}
    for name, word in _counterparts(names).items():
        (doubtful if word in _DOUBTFUL else guesses)[name] = _ALL[word]

    def completed(known: Mapping[str, str]) -> dict[Key, str | None]:
        return {key: found[key] or next(filter(None, map(known.get, parts)), None) for key, parts in paths.items()}

    # Beside `training` and `marketing`, `development` is a topic.
    splits = completed(doubtful | guesses | marks)
    splits = splits if all(splits.values()) else completed(guesses | marks)
    training = {_outline(parts[-1]) for key, parts in paths.items() if parts and splits[key] == "train"}
    for key, parts in paths.items():  # as `train_holdout.csv` beside `train.csv`
        rest, count = re.subn("h[oe]ldout", "", _outline(parts[-1]) if parts else "")
        splits[key] = "test" if count and rest in training else splits[key]
    return splits


def _tokens(name: str) -> list[str]:
    return [token for token in re.split(r"[\W\d_]+", name) if token]


def _outline(name: str) -> str:
    """Return the letters of a name, which the shards of a split have in common."""
    return "".join(_tokens(name)).lower()


def _joined_split(name: str) -> str | None:
    """Recognise `TestSet`, `testdata` and `held_out`, but not `latest`, `Testament` or `BloodTestData`."""
    found, name = None, re.sub(r"(?i)(h[oe]ld|evaluation|development)[\W_](?=(out|set)s?(?![a-z]))", r"\1", name)
    for token in _tokens(name):
        words = [word.lower() for word in _HUMP.split(token)]
        for start in range(len(words)):
            for end in range(start + 1, min(start + 3, len(words)) + 1):
                joined = "".join(words[start:end])
                if match := re.fullmatch(rf"{_WORD}(?:(?P<set>{_SET})|(?P<data>{_DATA}))?", joined):
                    is_data = match["data"] and not start and match["word"] in _PLAIN
                    found = _ALL[match["word"]] if match["set"] or is_data or match["word"] in _CERTAIN else found
    return found


def _likely_split(name: str) -> str | None:
    """Recognise `finalTest`, `TestFinal`, `testb` and `myValidation`, which are splits only beside training files."""
    for first, *others in (_HUMP.sub(" ", token).lower().split() for token in _tokens(name)):
        if first in ("test", "testa", "testb") or others[-1:] == ["test"]:
            return "test"
        if others[-1:] == ["validation"]:
            return "validation"
    return None


def _counterparts(names: Iterable[str]) -> dict[str, str]:
    """Return the names that differ only in a split word, as `xtrain` and `xtest` do, each with that word."""
    frames: dict[tuple[str, str], dict[str, str]] = {}
    for name in names:
        parts = [part.lower() for token in _tokens(name) for part in _HUMP.split(token)]
        for index, part in enumerate(parts):
            if match := _ENDING.search(part):  # `trainer` and `tester` are no splits
                frame = "".join([*parts[:index], part[: match.start()]]), "".join(parts[index + 1 :])
                frames.setdefault(frame, {})[name] = match["word"]
    found: dict[str, str] = {}
    for words in frames.values():
        splits = set(map(_ALL.get, words.values()))
        found |= words if "train" in splits and len(splits) > 1 else {}
    return found
