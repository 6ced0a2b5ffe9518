"""Choose the files of a folder that hold its data, and leave out indexes, metadata and documentation."""

import re
from pathlib import Path
from typing import Final

from isles.workers.trainer.data.formats.table import OTHER, Format, format_of, names_of, why_skipped
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.versions import DataRules

METADATA_NAME: Final = re.compile(
    r"(readme|licen[cs]e|copying|notice|citation)(\.(md|txt|rst|cff))?|sources\.md|(dataset_infos?|config)\.json"
    r"|~\$.*\.xlsx",  # Excel's lock file for an open workbook
    re.IGNORECASE,
)
TOOL_METADATA_NAME: Final = re.compile(
    r"(index|manifest|meta|metadata|stats|tokenizer|tokenizer_config|special_tokens_map|added_tokens|vocab)\.json"
    r"|merges\.txt|_success",
    re.IGNORECASE,
)
"""Names of the metadata files that tokenizers and data tools write beside the data."""
TOKEN_METADATA_NAME: Final = re.compile(
    r"(.*[_.-])?(meta|metadata|index|manifest|stats|statistics|info|config|description)([_.-].*)?\.(json|txt)",
    re.IGNORECASE,
)
"""More such names, which count only in a source that has token files."""
INDEX_WORDS: Final = frozenset({"idx", "index", "indexmap", "indices", "offsets", "lengths"})
MASK_WORDS: Final = frozenset({"mask", "masks", "labels"})
"""Words in the names of integer arrays that accompany token files, such as Megatron's `shuffle_index.npy`."""
INDEX_ENDINGS: Final = (".idx", ".csv.gz", ".ds.index", ".ds.metadata")
"""Suffixes of the index files of Megatron, Dolma and datatrove. Each replaces the token file's own suffix."""


def usable_images(files: list[Path], notes: Notes, version: int) -> list[Path]:
    """Return the images and the tables that may hold some. The other files are added to `notes`."""
    kept = []
    for path in files:
        if METADATA_NAME.fullmatch(path.name):
            notes.skip("file", "documentation or metadata", path)
        elif format_of(path, version).has_images:
            kept.append(path)
        else:
            notes.skip("file", "not an image", path)
    return kept


def usable_text(files: list[Path], notes: Notes, version: int, named_splits: set[Path]) -> list[Path]:
    """Return the files of the kind that a source mainly holds. The other files are added to `notes`.

    `named_splits` are the files whose names have a word such as "train".
    """
    reasons = {path: "documentation or metadata" for path in files if METADATA_NAME.fullmatch(path.name)}
    formats = {path: format_of(path, version) for path in files if path not in reasons}
    tokens = {path for path, row in formats.items() if row.holds == "tokens"}
    indexes = _indexes(files, tokens) if DataRules(version).skips_companion_files else set()
    if DataRules(version).skips_companion_files:
        reasons |= _companions(formats, tokens) | dict.fromkeys(indexes, "the index of a token file")
        formats = {path: row for path, row in formats.items() if path not in reasons}
    present = {row.holds for row in formats.values() if row is not OTHER}
    if "records" in present:
        wanted = [path for path, row in formats.items() if row.holds in ("text", "records") and row is not OTHER]
        noun = names_of("text", "records")
    elif "tokens" in present and ("text" not in present or indexes or tokens & named_splits):
        wanted, noun = [path for path in formats if path in tokens], "token"
    else:
        wanted, noun = [path for path, row in formats.items() if row.holds == "text"], "text"
    kept = set(wanted)
    for path in files:
        if path not in kept:
            notes.skip("file", reasons.get(path) or why_skipped(path, version, f"not a {noun} file"), path)
    return wanted


def _indexes(files: list[Path], tokens: set[Path]) -> set[Path]:
    names = {path.with_name(path.stem + ending) for path in tokens for ending in INDEX_ENDINGS}
    return names.intersection(files)


def _companions(formats: dict[Path, Format], tokens: set[Path]) -> dict[Path, str]:
    """Return the files whose names say that they describe the others, each with the reason to skip it."""
    reasons = {}
    for path in formats:
        words = set(re.split(r"[\W\d_]+", path.name.lower())) if path in tokens else set()
        if words & MASK_WORDS:
            reasons[path] = "labels or a loss mask, which are not applied: all tokens are trained on"
        elif words & INDEX_WORDS:
            reasons[path] = "the index of a token file"
        elif TOOL_METADATA_NAME.fullmatch(path.name) or (tokens and TOKEN_METADATA_NAME.fullmatch(path.name)):
            reasons[path] = "documentation or metadata"
    return reasons if len(reasons) < len(formats) else {}  # alone, they are the data
