"""Load a byte-level text corpus and split it into training and validation text.

The source is a folder of text files, or Python's standard library, which every machine has. Files are read in sorted
order and held out by a hash of their relative path, so all processes get the same split without coordination. The
digest covers paths, bytes and split, which exposes differing corpora before training starts.
"""

import hashlib
import os
import sysconfig
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from isles.proto.errors import UsageError
from isles.proto.runtime.digests import begin_digest
from isles.workers.trainer.data.formats.detection import COMPRESSION_SUFFIXES
from isles.workers.trainer.data.formats.table import format_of
from isles.workers.trainer.data.notes import Notes

HELD_OUT_SHARE: Final = 0.05
"""Fraction of the files, and roughly of the bytes, kept for validation."""

HELD_OUT_SHARE_MIN: Final = 0.01
HELD_OUT_SHARE_MAX: Final = 0.2
"""If whole files would hold out a fraction outside this range, the end of each file is held out instead."""

CORPUS_BYTES_MAX: Final = 2 << 30
"""Size limit, since every process holds the corpus in memory. Larger data needs `--data` or a custom task."""

CORPUS_FILES_MAX: Final = 200_000
"""File count limit. More suggests that a whole disk was given by mistake."""

SNIFFED_BYTES: Final = 8192
"""A file with a zero byte in its first 8 KiB counts as binary, as in version control."""

LEFT_OUT_FOLDERS: Final = frozenset(
    {"__pycache__", "dist-packages", "idle_test", "pydoc_data", "site-packages", "test", "tests"}
)
"""Folders of the standard library's tree that are tests, caches, generated manuals, or not part of the library."""

LEFT_OUT_FILES: Final = frozenset({"sitecustomize.py", "usercustomize.py"})
LEFT_OUT_PREFIXES: Final = ("_sysconfigdata", "config-")
"""Written when this Python was built or installed: they differ between machines that have the same library."""


@dataclass(frozen=True, slots=True)
class Corpus:
    """Training and validation bytes."""

    training: Tensor
    """uint8 (bytes,)"""
    validation: Tensor
    """uint8 (bytes,)"""
    digest: str
    """Lower-case hexadecimal digest of every path, its bytes, and where the split is."""
    num_files: int
    warnings: tuple[str, ...] = ()
    """Warnings that name skipped files, and structured files that are trained on as raw bytes."""


def load_corpus(folder: Path | None = None) -> Corpus:
    """Read the text of `folder`, or the standard library's when it is None; 12 MB take about 0.1 s.

    Raises:
        UsageError: the folder is missing, unreadable, empty, or larger than `CORPUS_BYTES_MAX`.
    """
    if folder is None:
        return _read(standard_library(), library_paths(standard_library()), Notes())
    if not folder.is_dir():
        raise UsageError(f"task.corpus = {folder} is not a folder. Pass a folder of text files, or use --data.")
    notes = Notes()
    corpus = _read(folder, text_paths(folder, notes), notes)
    return replace(corpus, warnings=notes.sentences())


def standard_library() -> Path:
    """Return the folder of this Python's standard library."""
    return Path(sysconfig.get_path("stdlib"))


def library_paths(root: Path) -> list[str]:
    """Return the sorted relative POSIX paths of the standard library's source files."""
    return sorted(
        path
        for path in _walk(root, LEFT_OUT_FOLDERS, None)
        if path.endswith(".py")
        and not path.startswith(LEFT_OUT_PREFIXES)
        and path.rpartition("/")[2] not in LEFT_OUT_FILES
    )


def text_paths(root: Path, notes: Notes | None = None) -> list[str]:
    """Return the sorted relative POSIX paths of all non-hidden files below `root`."""
    return sorted(_walk(root, frozenset(), notes))


def is_held_out(path: str) -> bool:
    """Return whether the file at this relative path is for validation: true for about 5 % of all paths."""
    return int.from_bytes(hashlib.sha256(path.encode("utf-8", "surrogateescape")).digest()[:8]) < HELD_OUT_SHARE * 2**64


def _walk(root: Path, left_out: frozenset[str], notes: Notes | None) -> Iterator[str]:
    """Yield the relative paths of the files below `root`, unordered, skipping hidden files and folders."""
    for folder, folders, files in os.walk(root, onerror=_refuse):
        if notes is not None:
            for name in sorted(folders + files):
                if name.startswith("."):
                    notes.skip("file", "hidden", Path(folder, name).relative_to(root))
                elif name in folders and Path(folder, name).is_symlink():
                    notes.skip("linked folder", "--data follows links", Path(folder, name).relative_to(root))
        folders[:] = [name for name in folders if not name.startswith(".") and name not in left_out]
        relative = Path(folder).relative_to(root).as_posix()
        prefix = "" if relative == "." else f"{relative}/"
        yield from (f"{prefix}{name}" for name in files if not name.startswith("."))


def _refuse(error: OSError) -> None:
    """Fail on an unreadable folder. Skipping it would give this process a different corpus."""
    raise _unreadable(error) from error


def _unreadable(error: OSError) -> UsageError:
    return UsageError(f"{error.filename} could not be read ({error.strerror}). Fix it or move it out of the corpus.")


def _read(root: Path, paths: list[str], notes: Notes) -> Corpus:
    """Read the files, decide the split, and digest all of it."""
    if len(paths) > CORPUS_FILES_MAX:
        raise UsageError(f"{root} holds {len(paths)} files, more than {CORPUS_FILES_MAX}. Choose a smaller folder.")
    texts: list[tuple[str, bytes]] = []
    bytes_left = CORPUS_BYTES_MAX
    for path in paths:
        text = _read_file(root / path, bytes_left)
        bytes_left -= len(text)
        if text and b"\0" not in text[:SNIFFED_BYTES]:
            texts.append((path, text))
            if format_of(Path(path)).holds != "text" or Path(path).suffix in COMPRESSION_SUFFIXES:
                notes.add("Training on the raw bytes of", "structured file", "use --data to read records", path)
        elif text:
            notes.skip("file", "binary; use --data for parquet and compressed files, with --encoding for UTF-16", path)
        else:
            notes.skip("file", "empty or not a regular file", path)
    if not texts:
        failure = f"No text was found below {root}. Set task.corpus to a folder of text files."
        raise UsageError(" ".join([failure, *notes.sentences()]))
    held_out = sum(len(text) for path, text in texts if is_held_out(path))
    has_whole_files = HELD_OUT_SHARE_MIN <= held_out / sum(len(text) for _, text in texts) <= HELD_OUT_SHARE_MAX
    return _split(texts, has_whole_files=has_whole_files)


def _read_file(path: Path, bytes_left: int) -> bytes:
    """Read a regular file of at most `bytes_left`. Return no bytes for pipes, devices and broken links."""
    try:
        if not path.is_file():
            return b""
        if path.stat().st_size > bytes_left:
            raise UsageError(f"The corpus exceeds {CORPUS_BYTES_MAX >> 30} GiB at {path}. Choose a smaller folder.")
        return path.read_bytes()
    except OSError as error:
        raise _unreadable(error) from error


def _split(texts: list[tuple[str, bytes]], *, has_whole_files: bool) -> Corpus:
    """Assign whole files to training or validation, or hold out the last 5% of each."""
    training, validation = bytearray(), bytearray()
    digest = begin_digest()
    for path, text in texts:
        if has_whole_files:
            cut = 0 if is_held_out(path) else len(text)
        else:
            cut = len(text) - int(len(text) * HELD_OUT_SHARE)
        training += text[:cut]
        validation += text[cut:]
        # Lengths before contents: no two different corpora feed the digest the same bytes.
        name = path.encode("utf-8", "surrogateescape")
        digest.update(f"{len(name)} {len(text)} {cut}\n".encode() + name)
        digest.update(text)
    return Corpus(_tensor(training), _tensor(validation), digest.hexdigest(), len(texts))


def _tensor(data: bytearray) -> Tensor:
    """Wrap the bytes in a uint8 tensor that shares their memory."""
    return torch.frombuffer(data, dtype=torch.uint8) if data else torch.empty(0, dtype=torch.uint8)
