"""Resolve `--data` and `--eval-data` to lists of training and validation files."""

import glob
import json
import os
import sys
from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from isles.proto.config.credentials import without_secrets
from isles.proto.errors import UsageError
from isles.workers.trainer.data.formats.label_tables import TABLE_NAMES, label_tables, tables_above
from isles.workers.trainer.data.formats.selection import usable_images, usable_text
from isles.workers.trainer.data.formats.table import OTHER, format_of, names_of
from isles.workers.trainer.data.hub import HUB_NAME, HubDataset, card_splits
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.settings import DataSettings, is_url, joined_pins, split_sources
from isles.workers.trainer.data.split_column import MarkedFiles
from isles.workers.trainer.data.split_names import SPLIT_WORDS, split_word, splits_of, whole_split
from isles.workers.trainer.data.versions import DATA_VERSION, DataRules

LARGE_BYTES: Final = 20 * 10**9
"""Size of a source from which streaming is suggested. Preparing it takes hours of CPU time and as much disk again."""

PLAIN_NAMES_VERSION: Final = 11
"""The last data version that knows only plain split words, which is enough for source code."""


class NoFilesError(UsageError):
    """A source exists but has no files of the wanted kind."""


@dataclass
class Sources:
    """The files to read, in order, and the settings that pin those from the Hub."""

    train: list[Path] = field(default_factory=list)
    validation: list[Path] = field(default_factory=list)
    pinned: dict[str, str] = field(default_factory=dict)
    excluded: list[Path] = field(default_factory=list)
    """In a mixture: the validation files of all sources."""
    marked: MarkedFiles = field(default_factory=MarkedFiles)


@dataclass(frozen=True)
class _Kind:
    """Which files are wanted: images or text, in the formats of a data version."""

    images: bool
    version: int

    @property
    def has_label_tables(self) -> bool:
        return self.images and self.rules.reads_label_tables

    @property
    def rules(self) -> DataRules:
        return DataRules(self.version)


def find_sources(settings: DataSettings, notes: Notes, *, images: bool) -> Sources:
    """Find the data's files, downloading those on the Hub. Files that are left out are added to `notes`."""
    if not settings.data:
        raise UsageError("No training data was given. Pass --data with a file, folder, glob or Hub dataset name.")
    if len(each := settings.per_source()) > 1:
        found = [find_sources(one, notes, images=images) for one in each]
        check_disjoint_files(settings, found, has_tables=True)
        train = [path for one in found for path in one.train]
        validation = [path for one in found for path in one.validation]
        return Sources(
            [*dict.fromkeys(train)], [*dict.fromkeys(validation)], joined_pins([one.pinned for one in found])
        )
    sources, values, kind = Sources(), settings.model_dump(), _Kind(images, settings.data_version)
    tables: set[Path] = set()
    for setting in ("data", "eval_data") if settings.eval_data else ("data",):
        name, flag = values[setting], "--" + setting.replace("_", "-")
        if is_url(name):
            raise UsageError(f"{flag} {without_secrets(name)} is a URL. Add --streaming and --tokens, or download it.")
        if (splits := _splits_if_local(name, flag, notes, kind)) is None:
            hub = HubDataset(name, values[f"{setting}_revision"])
            sources.pinned |= {setting: hub.name, f"{setting}_revision": hub.commit}
            names = choose_splits(hub_splits(hub, kind.version), setting, settings, notes)
            _suggest_streaming(hub.name, 0 if images else hub.missing_bytes(names[0]), "download and tokenise")
            train, validation = map(hub.download, names)
        else:
            train, validation = choose_splits(splits, setting, settings, notes)
        if kind.has_label_tables:
            source = Path(os.path.expanduser(name))  # one split of a dataset may have its table one level up
            tables |= label_tables(
                source.parent if is_split_folder(source, kind.version) else source, train + validation
            )
            train, validation = ([path for path in files if path not in tables] for files in (train, validation))
        if not train and not validation:
            readable = f"{names_of('text', 'records', 'tokens')} files"
            wanted = "images in one subfolder per class" if images else readable
            raise NoFilesError(" ".join([f"{flag} {name} has no usable files.", *notes.sentences(), f"Pass {wanted}."]))
        sources.train += train
        sources.validation += validation
    if settings.eval_data:
        _remove_overlap(sources, settings, notes)
    for files in (sources.train, sources.validation):  # one table may label both splits
        files.extend(sorted({table for path in files if tables for table in tables_above(path, tables)}))
    return sources


def check_disjoint(
    names: Sequence[str], train: Sequence[Mapping[Hashable, str]], validation: Sequence[Mapping[Hashable, str]]
) -> None:
    """Raise UsageError if one source has a training file of another, which could then train on its validation data.

    `train` and `validation` hold the file names of each source, by a key that is equal for the same file.
    """
    owners = {key: index for index, files in enumerate(train) for key in files}
    for index, name in enumerate(names):
        for key, file in (*train[index].items(), *validation[index].items()):
            if (owner := owners.get(key, index)) != index:
                raise UsageError(
                    f"--data {name} and --data {names[owner]} share the file {file}, so one could train on the "
                    "other's validation data. Pass sources without common files, or add --eval-data."
                )


def check_disjoint_files(settings: DataSettings, found: Sequence[Sources], *, has_tables: bool = False) -> None:
    """Apply `check_disjoint` to the files of each source, unless `--eval-data` replaces their validation data.

    With `has_tables`, sources may share the tables that label their images.
    """

    def resolved(files: list[Path]) -> dict[Hashable, str]:
        return {path.resolve(): str(path) for path in files if not (has_tables and path.name in TABLE_NAMES)}

    if len(found) > 1 and not settings.eval_data:
        train, validation = [resolved(one.train) for one in found], [resolved(one.validation) for one in found]
        check_disjoint(split_sources(settings.data), train, validation)


def suggest_streaming_files(name: str, files: list[Path]) -> None:
    """Print a hint before very large local files are tokenised."""
    _suggest_streaming(name, sum(path.stat().st_size for path in files), "tokenise")


def _suggest_streaming(name: str, num_bytes: int, work: str) -> None:
    if num_bytes >= LARGE_BYTES:
        sys.stderr.write(
            f"hint: {name} has {num_bytes / 1e9:,.0f} GB, which every site must {work} before its first step. With "
            "--streaming and --tokens, training starts at once and needs no disk space for it.\n"
        )


def local_text_splits(name: str, flag: str, notes: Notes, version: int) -> dict[str, list[Path]] | None:
    """Return the files of each split of a local source of text, or None if `name` is a Hub dataset."""
    return _splits_if_local(name, flag, notes, _Kind(images=False, version=version))


def text_splits_by_name(names: list[str], notes: Notes, version: int) -> dict[str, list[str]]:
    """Select and group the relative names of remote files, as for a local folder."""
    paths, kind = {}, _Kind(images=False, version=version)
    for name in sorted(names):
        if any(map(_is_hidden, name.split("/"))):
            notes.skip("file", "hidden", name)
        else:
            paths[Path(name)] = name
    splits = _splits_by_name(Path(), _usable(list(paths), notes, kind), kind)
    return {split: [paths[path] for path in files] for split, files in splits.items()}


def hub_splits(hub: HubDataset, version: int) -> dict[str, list[str]]:
    """Return the files of each split. The datasets library takes `TestSet.csv` for training data."""
    splits = hub.splits()
    if list(splits) != ["train"] or not DataRules(version).finds_joined_split_names:
        return splits
    paths = list(map(Path, splits["train"]))
    is_declared = len(_splits_by_name(Path(), paths, _Kind(images=False, version=PLAIN_NAMES_VERSION))) > 1
    has_images = any(format_of(path).holds == "image" for path in paths)
    if is_declared or has_images:  # the library knows plain split words, so a card has joined these splits
        return splits
    found = _splits_by_name(Path(), paths, _Kind(images=False, version=version))
    return {split: [path.as_posix() for path in files] for split, files in found.items()}


def _is_hidden(name: str) -> bool:
    return name.startswith(".") or name in ("__MACOSX", "__pycache__")


def _splits_if_local(name: str, flag: str, notes: Notes, kind: _Kind) -> dict[str, list[Path]] | None:
    try:
        return None if name.startswith("hf://") else _local_splits(name, flag, notes, kind)
    except OSError as error:
        raise UsageError(f"Cannot read {flag} {name}: {error}. Check the path and its permissions.") from error


def _remove_overlap(sources: Sources, settings: DataSettings, notes: Notes) -> None:
    """Do not train on validation files that lie in the training folder. A stored run may have no others."""
    validation = {path.resolve() for path in sources.validation}
    rest = [path for path in sources.train if path.resolve() not in validation]
    if not rest and settings.data_rules.excludes_validation_rows:
        raise UsageError(f"--eval-data names all files of {settings.data}. Leave it out to hold out some rows.")
    for path in sorted(set(sources.train) - set(rest)) if rest else ():
        notes.add("Held out", "training file", "also named by --eval-data", path)
    sources.train = rest or sources.train


def choose_splits[File: (str, Path)](
    splits: dict[str, list[File]], setting: str, settings: DataSettings, notes: Notes
) -> tuple[list[File], list[File]]:
    """Return the training and validation files that one source contributes."""
    kinds = splits_of({split: [split] for split in splits}, settings.data_rules)

    def named(kind: str) -> list[str]:
        return [kind] if kind in splits else [split for split in splits if kinds[split] == kind][:1]

    if setting == "eval_data":
        train, validation = [], named("validation") or named("test") or list(splits)
    elif len(splits) <= 1:
        train, validation = list(splits), []
    else:
        train = named("train") or [split for split in splits if kinds[split] is None]
        validation = [] if settings.eval_data else named("validation")
        if not train:
            raise UsageError(f"{settings.data} has no train split, only {', '.join(splits)}. Pass one split's files.")
    for split, files in splits.items():
        if split not in train + validation:
            for file in files:
                notes.skip("file", f"--{setting.replace('_', '-')} does not use the {split} split", file)
    return [file for split in train for file in splits[split]], [file for split in validation for file in splits[split]]


def _local_splits(name: str, flag: str, notes: Notes, kind: _Kind) -> dict[str, list[Path]] | None:
    """Return the files of each split, or None if `name` can only be a Hub dataset."""
    pattern = os.path.expanduser(name)
    path = Path(pattern)
    if path.is_file():
        return {"train": [path]}
    if path.is_dir():
        return _folder_splits(path, "", notes, kind)
    if path.exists():
        raise UsageError(f"{flag} {name} is a pipe or device. Save the data to a file first.")
    folder, _, config = pattern.rpartition(":")
    if folder and Path(folder).is_dir():
        return _folder_splits(Path(folder), config, notes, kind)
    if matches := [Path(match) for match in glob.glob(pattern, recursive=True)]:
        files = sorted({file for match in matches for file in _walk(match, notes)})
        root = Path(os.path.commonpath([match.parent for match in matches]))
        return _splits_by_name(root, _usable(files, notes, kind), kind)
    if HUB_NAME.fullmatch(name) and format_of(path, kind.version) is OTHER and not path.parent.exists():
        return None
    raise UsageError(
        f"{flag} {name} does not exist: no file or folder matches it. Check the path, or name a Hub dataset as "
        "hf://datasets/OWNER/NAME."
    )


def _folder_splits(folder: Path, config: str, notes: Notes, kind: _Kind) -> dict[str, list[Path]]:
    if saved := _saved_splits(folder):
        return saved
    files = list(_walk(folder, notes))
    declared = card_splits(folder, config, files, notes)
    if declared is None:
        return _splits_by_name(folder, _usable(files, notes, kind), kind)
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
            if _is_hidden(child.name):
                notes.skip("file", "hidden", child)
            else:
                yield from _walk(child, notes, (*ancestors, path.resolve()))


def _usable(files: list[Path], notes: Notes, kind: _Kind) -> list[Path]:
    """Leave out the files that accompany a dataset, such as its README and the script that made it."""
    if kind.has_label_tables:  # these are added once the splits are known
        files = [path for path in files if path.name not in TABLE_NAMES]
    if kind.images:
        return usable_images(files, notes, kind.version)
    named = splits_of({path: [path.name] for path in files}, kind.rules)
    return usable_text(files, notes, kind.version, {path for path in files if named[path]})


def is_split_folder(path: Path, version: int = DATA_VERSION) -> bool:
    """Return whether a path is a folder whose whole name is that of a split."""
    return bool(_exact_split(path.name, DataRules(version))) and path.is_dir()


def _exact_split(name: str, rules: DataRules) -> str | None:
    if any(name.lower() in words for words in SPLIT_WORDS.values()):
        return split_word(name)
    return whole_split(name) if rules.finds_joined_split_names and not split_word(name) else None


def _split_folders(root: Path, files: list[Path], rules: DataRules) -> set[Path]:
    """Return the folders of images whose name is a split and not a class, because a table gives their labels."""
    tables = label_tables(root, files)
    covered = {path.parent for path in files if tables and tables_above(path, tables)}
    splits = splits_of({folder: [folder.name] for folder in covered}, rules)
    has_several = len(set(filter(None, splits.values()))) > 1
    folders = filter(splits.__getitem__, covered)
    return {folder for folder in folders if has_several or any((folder / name).is_file() for name in TABLE_NAMES)}


def _splits_by_name(root: Path, files: list[Path], kind: _Kind) -> dict[str, list[Path]]:
    """Group files by the split words in their paths."""
    is_code = 2 * sum(format_of(path, kind.version) is OTHER for path in files) > len(files)  # with `ParserTest.java`
    names, rules = {}, DataRules(min(kind.version, PLAIN_NAMES_VERSION)) if is_code else kind.rules
    split_folders = _split_folders(root, files, rules) if kind.has_label_tables else set()
    for path in files:
        parts = path.relative_to(root).parts
        if kind.images and format_of(path).holds == "image":
            parts = parts[: -1 if path.parent in split_folders else -2]  # "train" is also a class of vehicles
        names[path] = parts
    found = splits_of(names, rules)
    counts = Counter(found.values())
    # A document called "dev-notes.txt" is not a split, unless most names follow the same convention.
    stems = {parts[0].partition(".")[0] for parts in names.values() if parts}
    exact = {_exact_split(stem, rules) for stem in stems if stem.lower() != "training"}  # which is also a topic
    is_convention = counts["train"] > 0 and ("train" in exact or 2 * counts[None] <= len(files))
    has_split_name = bool(exact & {"validation", "test"})
    has_records = any(found[path] and format_of(path, kind.version).holds not in ("text", "image") for path in files)
    if not is_convention and not (counts[None] and (has_split_name or has_records)):
        return {"train": files}
    # Next to train/CLASS/, another folder of images is not a class.
    default = "unlabelled" if kind.images and is_convention else "train"
    splits: dict[str, list[Path]] = {}
    for path, split in found.items():
        splits.setdefault(split or default, []).append(path)
    return splits
