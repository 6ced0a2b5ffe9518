"""The table of file formats: one row says how a format is recognised, read and streamed."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal

from isles.proto.errors import UsageError
from isles.workers.trainer.data.formats import readers
from isles.workers.trainer.data.formats.detection import IMAGE_SUFFIXES, suffix_of
from isles.workers.trainer.data.formats.readers import Records
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.records.layouts import Layouts
from isles.workers.trainer.data.split_column import MarkedRows
from isles.workers.trainer.data.versions import DATA_VERSION, DataRules

LFS_POINTER: Final = b"version https://git-lfs.github.com/spec/"


@dataclass(frozen=True)
class Format:
    """A kind of file.

    Attributes:
        name: What messages call it.
        suffixes: The ends of its file names, without the dot or that of a compression, separated by spaces.
        holds: Decides which files of a folder are read together.
        read: Yields the records of an open file. Without it, the file is skipped.
        split: Where streaming may cut a file into parts. Without it, the format cannot be streamed.
        since: The first data version that has this row. Stored runs of earlier versions do not see it.
        has_images: Whether it can hold the examples of an image classifier.
        refusal: Why a file is skipped, and what to do.
        is_suggested: Whether messages list it among the formats to use.
    """

    name: str
    suffixes: str
    holds: Literal["text", "records", "tokens", "image", "nothing"]
    read: Callable[[Path, BinaryIO, Layouts, Notes], Records] | None = None
    split: Literal["lines", "tokens", "row groups"] | None = None
    since: int = 1
    has_images: bool = False
    refusal: str = ""
    is_suggested: bool = True

    @property
    def is_image_table(self) -> bool:
        return self.has_images and self.holds == "records"


def _refused(suffixes: str, refusal: str, since: int = 1) -> Format:
    return Format("unsupported", suffixes, "nothing", since=since, refusal=refusal)


_DOCUMENT: Final = "a document format; save its text as .txt"
_SPREADSHEET: Final = "an unsupported spreadsheet format; save it as .xlsx or CSV"
_ARCHIVE: Final = "an archive; unpack it first"
_CONVERT: Final = "convert it to parquet or JSONL, or save its token IDs as .npy"
_TOO_NEW: Final = "this run started before the format was supported; a new run reads it"
_IMAGE: Final = "an image; pass a folder of images to a model that classifies images"

FORMATS: Final = (
    Format("text", "txt text md rst raw tokens", "text", readers.read_text, "lines"),
    Format("JSON", "json jsonl ndjson jsonlines", "records", readers.read_json, "lines"),
    Format("CSV", "csv tsv", "records", readers.read_csv),
    _refused("xlsx", _TOO_NEW),
    Format("xlsx", "xlsx xlsm", "records", readers.read_workbook, since=2),
    Format("parquet", "parquet pq", "records", readers.read_table, "row groups", has_images=True),
    Format("Arrow", "arrow", "records", readers.read_table, has_images=True, is_suggested=False),
    Format("Arrow", "feather", "records", readers.read_table, since=2, has_images=True, is_suggested=False),
    Format("token", "npy bin", "tokens", readers.read_tokens, "tokens"),
    Format("token", "ds", "tokens", readers.read_tokens, "tokens", since=3),  # datatrove and nanotron
    Format("image", IMAGE_SUFFIXES, "image", has_images=True, refusal=_IMAGE),
    _refused("pdf rtf doc docx", _DOCUMENT),
    _refused("odt epub", _DOCUMENT, since=3),
    _refused("xls", _SPREADSHEET),
    _refused("xlsb ods numbers", _SPREADSHEET, since=3),
    _refused("zip tar tgz", _ARCHIVE),
    _refused("7z rar", _ARCHIVE, since=3),
    _refused("pkl pickle pt pth", "a pickle, which can run code when loaded; save the data as JSONL or parquet"),
    _refused("npz", "an archive of arrays; save the token IDs as .npy"),
    _refused("db sqlite sqlite3 duckdb", "a database; export its table as CSV", since=3),
    _refused("warc wet wat", readers.WEB_ARCHIVE, since=3),
    _refused("mds", f"a shard of MosaicML's MDS format; {_CONVERT}", since=3),
    _refused("tfrecord tfrecords array_record arrayrecord", f"a TFRecord or ArrayRecord file; {_CONVERT}", since=3),
    _refused("h5 hdf5", f"an HDF5 file; {_CONVERT}", since=3),
    _refused("pbin", f"a packed file of Modalities; {_CONVERT}", since=3),
    _refused("idx index metadata cdx crc md5 sha256", "an index, a checksum or metadata", since=3),
    _refused("loss", "a loss mask, which is not applied: all tokens are trained on", since=3),
)
"""A later row replaces an earlier one with the same suffix. A released row must not change: add one with `since`."""

OTHER: Final = Format("other", "", "text", readers.read_text, "lines")
"""A file with any other name, such as source code. It is read if it holds text."""

_BY_SUFFIX: Final = {
    version: {f".{suffix}": row for row in FORMATS if row.since <= version for suffix in row.suffixes.split()}
    for version in range(1, DATA_VERSION + 1)
}


def format_of(path: Path, data_version: int = DATA_VERSION) -> Format:
    """Return the format that a file's name indicates, or `OTHER`."""
    return _BY_SUFFIX[data_version].get(suffix_of(path), OTHER)


def why_skipped(path: Path, data_version: int, default: str) -> str:
    """Return why a file is not read as text and what to do, or `default` if its name does not tell."""
    own, newest = format_of(path, data_version), format_of(path)
    if newest.holds == "nothing":
        return newest.refusal
    return default if own is newest else _TOO_NEW


def names_of(*holds: str) -> str:
    """List the readable formats that hold one of these, as in "text, JSON or CSV"."""
    *others, last = dict.fromkeys(row.name for row in FORMATS if row.holds in holds and row.is_suggested)
    return f"{', '.join(others)} or {last}" if others else last


def read_records(path: Path, file: BinaryIO, layouts: Layouts, notes: Notes, rows: MarkedRows | None = None) -> Records:
    """Yield `(place, record)`, of only these `rows` if they are given.

    A text or token file is one lazy record: consume it before asking for the next.
    """

    def selected(file: BinaryIO, notes: Notes) -> Records:
        records = file_records(path, file, layouts, notes)
        return rows.select(records, notes) if rows else records

    def again() -> Iterator[Any]:
        with path.open("rb") as other:
            yield from (record for _, record in selected(other, Notes()))

    layouts.start_file(again)
    return selected(file, notes)


def file_records(path: Path, file: BinaryIO, layouts: Layouts, notes: Notes) -> Records:
    """Yield what `read_records` does. For JSON, text and token files, `path` is only a name and need not exist."""
    version = layouts.settings.data_version
    if DataRules(version).detects_lfs_pointers and file.read(len(LFS_POINTER)) == LFS_POINTER:
        raise UsageError(f"{path} is a Git LFS pointer, not the data. Run `git lfs pull` in its repository.")
    file.seek(0)
    row = format_of(path, version)
    if row.read is None:
        notes.skip("file", row.refusal, path)
        return
    try:
        yield from row.read(path, file, layouts, notes)
    except readers.BinaryFileError:
        notes.skip("file", why_skipped(path, version, "an unsupported format, or binary data with zero bytes"), path)
