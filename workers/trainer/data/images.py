"""Build image-classification examples from class folders, folders with a table of labels, and tables of images.

An example is stored as its class name, a zero byte and the unchanged image file.
"""

import io
import os
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final

import numpy as np
from PIL import Image, ImageOps

from isles.proto.errors import UsageError
from isles.workers.trainer.data.formats.label_tables import OTHER_LABELS, TABLE_NAMES, LabelTables, label_names
from isles.workers.trainer.data.formats.readers import image_columns, reading, table_batches
from isles.workers.trainer.data.formats.table import format_of
from isles.workers.trainer.data.notes import Notes, RecordError, UnwantedError
from isles.workers.trainer.data.records.fields import Report
from isles.workers.trainer.data.records.labels import image_label, note_doubtful_labels
from isles.workers.trainer.data.records.nested import NestedColumns, declared_names
from isles.workers.trainer.data.records.values import column_key, is_empty
from isles.workers.trainer.data.row_keys import key_of_bytes
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.split_column import MarkedFiles, MarkedRows
from isles.workers.trainer.data.storage.progress import ReadProgress
from isles.workers.trainer.data.storage.store import Keyed
from isles.workers.trainer.data.text import PREVIEW_RECORDS
from isles.workers.trainer.data.versions import DataRules

IMAGE_FORMATS: Final = ("JPEG", "PNG", "BMP", "GIF", "TIFF", "WEBP", "PPM", "AVIF")
"""The decoders that may be used. Others, such as EPS, start external programs."""

IMAGE_BYTES_MAX: Final = 256 << 20


def decode_example(classes: dict[str, int], stored: bytes) -> tuple[Image.Image, int]:
    """Return the image and class index of a stored example."""
    label, _, data = stored.partition(b"\0")
    return _decode(data), classes[label.decode()]


def label_of(stored: bytes) -> str:
    return stored[: stored.index(b"\0")].decode()


def _decode(data: bytes) -> Image.Image:
    """Decode an image as a viewer shows it: upright, 8-bit RGB, and white where it is transparent."""
    image = ImageOps.exif_transpose(Image.open(io.BytesIO(data), formats=IMAGE_FORMATS))
    if image.mode == "F":
        raise ValueError("floating-point pixels have no defined range")
    if image.mode.startswith("I"):  # Pillow would clip 16-bit values at 255
        image = Image.fromarray((np.asarray(image).clip(0, 65535) >> 8).astype(np.uint8))
    if image.has_transparency_data:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    return image.convert("RGB")


def _folder_classes(files: list[Path], known: set[str]) -> dict[Path, str]:
    """Return the class of each image file: its folder at the first level where the folders differ.

    Images above that level have no class. If all are in one folder, a class in `known` is preferred to its name.
    """
    folders = {path: Path(os.path.abspath(path)).parent.parts for path in files if format_of(path).holds == "image"}
    distinct = set(folders.values())
    deepest = max(distinct, key=len, default=())
    level = len(deepest) - 1
    for depth, name in enumerate(deepest):
        names = {parts[depth] for parts in distinct if len(parts) > depth}
        if len(names) > 1:
            if names & known or level == len(deepest) - 1:
                level = depth
            break
        if name in known:  # a validation split with a single class
            level = depth
    return {path: parts[level] for path, parts in folders.items() if len(parts) > level}


class ImageBuilder:
    """Converts files to stored examples. Every image is decoded once, so a broken one cannot stop training later."""

    def __init__(self, settings: DataSettings, marked: MarkedFiles, notes: Notes) -> None:
        self._settings = settings
        self._marked = marked
        self._notes = notes
        self._nested = NestedColumns(settings)
        self._declared: dict[str, None] = {}
        self._found: list[set[str]] = []
        self._count = 0
        self._previews: list[dict[str, Any]] = []

    def examples(self, files: list[Path], progress: ReadProgress) -> Iterator[bytes]:
        """Yield the examples of one split. The training split must come first."""
        self._found.append(set())
        version, marked = self._settings.data_version, self._marked.of_split(is_training=len(self._found) == 1)
        tables = LabelTables(
            [path for path in files if DataRules(version).reads_label_tables and path.name in TABLE_NAMES],
            self._settings,
            self._notes,
            marked,
        )
        files = [path for path in files if path not in tables.paths and tables.wants(path)]
        classes = _folder_classes([path for path in files if not tables.covers(path)], self._found[0])
        if classes and self._settings.label_column:
            remedy = f"The folder names are the classes. To use the column, put it in {TABLE_NAMES[0]} with file_name."
            self._notes.ignore("--label-column", self._settings.label_column, next(iter(classes)), remedy)
        classes |= tables.classes(files, has_class_folders=len(set(classes.values())) > 1 or len(self._found) > 1)
        for path in files:
            with reading(path), progress.open(path) as file:
                if format_of(path, version).is_image_table:
                    rows = self._table(path, file, marked.get(path))
                elif path not in classes:
                    self._notes.reject("file", tables.why_no_class(path), path)
                    continue
                else:
                    rows = iter([(str(path), classes[path], file.read(min(path.stat().st_size, IMAGE_BYTES_MAX + 1)))])
                for place, label, data in rows:
                    progress.update(file)
                    if self._accept(place, label, data):
                        yield Keyed(label.encode() + b"\0" + data, prefixes=[key_of_bytes(data)])

    def describe(self) -> dict[str, Any]:
        """Return the metadata of all splits, once they have been read."""
        names = self._found[0].difference(self._declared)
        labels = [*self._declared, *sorted(sorted(names), key=int if all(map(str.isdecimal, names)) else str)]
        if len(labels) < 2 and not getattr(self._settings, "private_data", False):
            raise UsageError(
                f"The images have only one class, {labels[0]!r}. Put them in one subfolder per class, or "
                "give their classes in a metadata.csv with the columns file_name and label."
            )
        if unknown := sorted(self._found[-1].difference(labels)):
            raise UsageError(
                f"The validation classes {unknown[:10]} are not in the training data. Use the same class names in both."
            )
        note_doubtful_labels(names, self._notes)
        return {"layout": "images", "labels": labels, "num_records": self._count, "previews": self._previews}

    def _accept(self, place: str, label: str, data: bytes) -> bool:
        if len(data) > IMAGE_BYTES_MAX:
            raise UsageError(f"{place}: the image is larger than the limit of {IMAGE_BYTES_MAX >> 20} MiB. Resize it.")
        try:
            with warnings.catch_warnings(action="error", category=Image.DecompressionBombWarning):
                image = _decode(data)
        except Exception:  # noqa: BLE001 - Pillow's decoders raise many unrelated types
            self._notes.reject("image", RecordError("broken, too many pixels or an unsupported format"), place)
            return False
        self._count += 1
        self._notes.rows.num_kept += 1
        self._found[-1].add(label)
        if len(self._previews) < PREVIEW_RECORDS:
            parts = [{"text": f"{place} ({image.width}x{image.height}): ", "trained": False}]
            self._previews.append({"text": label, "parts": [*parts, {"text": label, "trained": True}]})
        return True

    def _table(self, path: Path, file: BinaryIO, rows: MarkedRows | None) -> Iterator[tuple[str, str, bytes]]:
        number, columns, version = 0, None, self._settings.data_version
        for batch in table_batches(path, file):
            image_column, label_column, names = columns = columns or self._columns(path, batch.schema, rows)
            images, others = batch[image_column].to_pylist(), batch.drop_columns([image_column]).to_pylist()
            for image, record in zip(images, others, strict=True):
                number += 1
                place, value = f"{path}, row {number}", self._label(record, label_column)
                if rows and not rows.wants(record, place, self._notes):
                    continue
                is_score = isinstance(value, float) and not value.is_integer()
                is_verbatim = names or is_score or not DataRules(version).normalises_labels
                label = value if is_verbatim else image_label(value, version)
                data = image.get("bytes") if isinstance(image, dict) else image
                if not data:  # a path in a downloaded table must not select a local file
                    kind = RecordError if image else UnwantedError
                    self._notes.reject("row", kind("the image is not embedded in the table"), place)
                elif not isinstance(label, int | str) or label in ("", -1) or "\0" in str(label):
                    kind = UnwantedError if is_empty(label) or label == -1 else RecordError
                    self._notes.reject("row", kind("no class label"), place)
                elif names and label not in range(len(names)):
                    self._notes.reject("row", RecordError("the label is not one of the declared classes"), place)
                else:
                    yield place, names[int(label)] if names else str(label), data

    def _label(self, record: dict[str, Any], column: str) -> Any:
        row = {column_key(name): value for name, value in self._nested.flatten({column: record[column]}).items()}
        return row.get(column_key(self._settings.label_column or column))

    def _columns(self, path: Path, schema: Any, rows: MarkedRows | None) -> tuple[str, str, list[str]]:
        """Return the image column, the label column and the class names that the table declares."""
        images = image_columns(schema)
        labels = [name for name in schema.names if column_key(name) in label_names(self._settings)]
        labels = labels or [name for name in schema.names if self._nested.within([name])]
        if len(images) != 1 or len(labels) != 1:
            raise UsageError(
                f"{path} needs one column of embedded images and one of labels, but has the columns {schema.names}. "
                "Choose the labels with --label-column."
            )
        names = declared_names(schema, column_key(self._settings.label_column or labels[0]))
        used = {column_key(images[0]), column_key(labels[0]), rows.column if rows else None}
        unused = {name: True for name in schema.names if column_key(name) not in used}
        Report(self._notes, str(path)).ignored("column", unused, OTHER_LABELS)
        self._declared.update(dict.fromkeys(names))
        return images[0], labels[0], names
