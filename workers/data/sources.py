"""Resolve `--data` and `--eval-data` to lists of training and validation files."""

from __future__ import annotations

import glob
import json
import os
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeVar

from isles.proto.errors import UsageError
from isles.workers.data.formats import RECORD_FORMATS, format_of
from isles.workers.data.hub import HUB_NAME, HubDataset, card_splits
from isles.workers.data.notes import Notes
from isles.workers.data.settings import DataSettings

SPLIT_WORDS: Final = {
    "train": {"train", "training"},
    "validation": {"validation", "valid", "val", "dev", "eval"},
    "test": {"test", "testing"},
}
METADATA_NAME: Final = re.compile(
    r"(readme|licen[cs]e|copying|notice|citation)(\.(md|txt|rst|cff))?|sources\.md|(dataset_infos?|config)\.json",
    re.IGNORECASE,
)

File = TypeVar("File", str, Path)


class NoFilesError(UsageError):
    """A source exists but has no files of the wanted kind."""


@dataclass
class Sources:
    """The files to read, in order, and the settings that pin those from the Hub."""

    train: list[Path] = field(default_factory=list)
    validation: list[Path] = field(default_factory=list)
    pinned: dict[str, str] = field(default_factory=dict)


def find_sources(settings: DataSettings, notes: Notes, *, images: bool) -> Sources:
    """Find the data's files, downloading those on the Hub. Files that are left out are added to `notes`."""
    if not settings.data:
        raise UsageError("No training data was given. Pass --data with a file, folder, glob or Hub dataset name.")
    sources, values = Sources(), settings.model_dump()
    for setting in ("data", "eval_data") if settings.eval_data else ("data",):
        name, flag = values[setting], "--" + setting.replace("_", "-")
        try:
            splits = None if name.startswith("hf://") else _local_splits(name, flag, notes, images)
        except OSError as error:
            raise UsageError(f"Cannot read {flag} {name}: {error}. Check the path and its permissions.") from error
        if splits is None:
            hub = HubDataset(name, values[f"{setting}_revision"])
            sources.pinned |= {setting: hub.name, f"{setting}_revision": hub.commit}
            train, validation = map(hub.download, _choose(hub.splits(), setting, settings, notes))
        else:
            train, validation = _choose(splits, setting, settings, notes)
        if not train and not validation:
            wanted = "images in one subfolder per class" if images else "text, JSON, CSV, parquet or token files"
            raise NoFilesError(" ".join([f"{flag} {name} has no usable files.", *notes.sentences(), f"Pass {wanted}."]))
        sources.train += train
        sources.validation += validation
    if settings.eval_data:
        _remove_overlap(sources, notes)
    return sources


def _remove_overlap(sources: Sources, notes: Notes) -> None:
    """Do not train on validation files that lie in the training folder, unless they are all there is."""
    validation = {path.resolve() for path in sources.validation}
    rest = [path for path in sources.train if path.resolve() not in validation]
    for path in sorted(set(sources.train) - set(rest)):
        notes.add("Held out" if rest else "Validating on", "training file", "also named by --eval-data", path)
    sources.train = rest or sources.train


def _choose(
    splits: dict[str, list[File]], setting: str, settings: DataSettings, notes: Notes
) -> tuple[list[File], list[File]]:
    """Return the training and validation files that one source contributes."""

    def named(kind: str) -> list[str]:
        return [kind] if kind in splits else [split for split in splits if _split_word(split) == kind][:1]

    if setting == "eval_data":
        train, validation = [], named("validation") or named("test") or list(splits)
    elif len(splits) <= 1:
        train, validation = list(splits), []
    else:
        train = named("train") or [split for split in splits if _split_word(split) is None]
        validation = [] if settings.eval_data else named("validation")
        if not train:
            raise UsageError(f"{settings.data} has no train split, only {', '.join(splits)}. Pass one split's files.")
    for split, files in splits.items():
        if split not in train + validation:
            for file in files:
                notes.skip("file", f"--{setting.replace('_', '-')} does not use the {split} split", file)
    return [file for split in train for file in splits[split]], [file for split in validation for file in splits[split]]


def _split_word(name: str) -> str | None:
    """Return the split of the last split word in a name: `train_data_val.csv` is validation data."""
    words = reversed(re.split(r"[\W\d_]+", name.lower()))
    return next((split for word in words for split, known in SPLIT_WORDS.items() if word in known), None)


def _local_splits(name: str, flag: str, notes: Notes, images: bool) -> dict[str, list[Path]] | None:
    """Return the files of each split, or None if `name` can only be a Hub dataset."""
    pattern = os.path.expanduser(name)
    path = Path(pattern)
    if path.is_file():
        return {"train": [path]}
    if path.is_dir():
        return _folder_splits(path, "", notes, images)
    if path.exists():
        raise UsageError(f"{flag} {name} is a pipe or device. Save the data to a file first.")
    folder, _, config = pattern.rpartition(":")
    if folder and Path(folder).is_dir():
        return _folder_splits(Path(folder), config, notes, images)
    if matches := [Path(match) for match in glob.glob(pattern, recursive=True)]:
        files = sorted({file for match in matches for file in _walk(match, notes)})
        root = Path(os.path.commonpath([match.parent for match in matches]))
        return _splits_by_name(root, _usable(files, notes, images), images)
    if HUB_NAME.fullmatch(name) and format_of(path) == "other" and not path.parent.exists():
        return None
    raise UsageError(
        f"{flag} {name} does not exist: no file or folder matches it. Check the path, or name a Hub dataset as "
        "hf://datasets/OWNER/NAME."
    )


def _folder_splits(folder: Path, config: str, notes: Notes, images: bool) -> dict[str, list[Path]]:
    if saved := _saved_splits(folder):
        return saved
    files = list(_walk(folder, notes))
    declared = card_splits(folder, config, files)
    if declared is None:
        return _splits_by_name(folder, _usable(files, notes, images), images)
    splits = {split: [folder / name for name in names] for split, names in declared.items()}
    for path in sorted(set(files).difference([folder / "README.md"], *splits.values())):
        notes.skip("file", "not in the dataset card's config", path)
    return splits


def _saved_splits(folder: Path) -> dict[str, list[Path]]:
    """Return the Arrow files of a `save_to_disk` folder, which may also hold cache files of `Dataset.map`."""
    try:
        if (folder / "dataset_dict.json").is_file():
            names = json.loads((folder / "dataset_dict.json").read_bytes())["splits"]
            return {name: _saved_splits(folder / name)["train"] for name in names}
        if (folder / "state.json").is_file() and (folder / "dataset_info.json").is_file():
            entries = json.loads((folder / "state.json").read_bytes())["_data_files"]
            present = {path.name: path for path in folder.iterdir()}
            return {"train": [present[entry["filename"]] for entry in entries]}
    except (ValueError, KeyError, TypeError) as error:
        raise UsageError(f"The save_to_disk folder {folder} is incomplete ({error!r}). Save it again.") from error
    return {}


def _walk(path: Path, notes: Notes, ancestors: tuple[Path, ...] = ()) -> Iterator[Path]:
    """Yield the files at or below `path` in sorted order, following links."""
    if path.is_file():
        yield path
    elif not path.is_dir() or path.resolve() in ancestors:
        notes.skip("file", "broken or circular link, pipe or device", path)
    elif saved := _saved_splits(path):
        yield from (file for files in saved.values() for file in files)
    else:
        for child in sorted(path.iterdir()):
            if child.name.startswith(".") or child.name in ("__MACOSX", "__pycache__"):
                notes.skip("file", "hidden", child)
            else:
                yield from _walk(child, notes, (*ancestors, path.resolve()))


def _usable(files: list[Path], notes: Notes, images: bool) -> list[Path]:
    """Leave out the files that accompany a dataset, such as its README and the script that made it."""
    formats = {path: format_of(path) for path in files if not METADATA_NAME.fullmatch(path.name)}
    present = set(formats.values())
    if images:
        wanted, kind = {"image", "parquet", "arrow"}, "an image"
    elif present & RECORD_FORMATS:
        wanted, kind = {"text", *RECORD_FORMATS}, "a text, JSON, CSV or parquet file"
    elif any(
        name in ("npy", "bin") and ("text" not in present or _split_word(path.name)) for path, name in formats.items()
    ):
        wanted, kind = {"npy", "bin"}, "a token file"
    else:
        wanted, kind = {"text", "other"}, "a text file"
    for path in files:
        if formats.get(path) not in wanted:
            notes.skip("file", f"not {kind}" if path in formats else "documentation or metadata", path)
    return [path for path, name in formats.items() if name in wanted]


def _splits_by_name(root: Path, files: list[Path], images: bool) -> dict[str, list[Path]]:
    """Group files by the split words in their paths."""
    names = {}
    for path in files:
        parts = path.relative_to(root).parts
        if images and format_of(path) == "image":
            parts = parts[:-2]  # "train" is also a class of vehicles
        names[path] = parts
    found = {path: next(filter(None, map(_split_word, parts)), None) for path, parts in names.items()}
    counts = Counter(found.values())
    # A document called "dev-notes.txt" is not a split, unless most names follow the same convention.
    exact = {parts[0].partition(".")[0].lower() for parts in names.values() if parts}
    is_convention = counts["train"] > 0 and ("train" in exact or 2 * counts[None] <= len(files))
    has_split_name = bool(exact & (SPLIT_WORDS["validation"] | SPLIT_WORDS["test"]))
    has_records = any(found[path] and format_of(path) not in ("text", "image", "other") for path in files)
    if not is_convention and not (counts[None] and (has_split_name or has_records)):
        return {"train": files}
    # Next to train/CLASS/, another folder of images is not a class.
    default = "unlabelled" if images and is_convention else "train"
    splits: dict[str, list[Path]] = {}
    for path, split in found.items():
        splits.setdefault(split or default, []).append(path)
    return splits
