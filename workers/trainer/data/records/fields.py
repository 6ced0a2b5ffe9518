"""Report the fields of a record that are not trained on, and recognise those that hold images or other media."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from isles.workers.trainer.data.formats.detection import IMAGE_SUFFIXES, suffix_of
from isles.workers.trainer.data.notes import Notes, RecordError
from isles.workers.trainer.data.records.values import column_key, is_empty

HARMLESS: Final = frozenset(
    {
        "id", "uid", "uuid", "idx", "index", "prompt_id", "message_id", "conversation_id", "source", "url", "license",
        "timestamp", "created_at", "unnamed: 0", "__index_level_0__", "cache_control", "signature",
    }
)  # fmt: skip
"""Fields that are dropped without a warning: identifiers, provenance, the index of pandas, and API bookkeeping."""

MEDIA: Final = frozenset(
    f"{kind}{ending}"
    for kind in ("image", "img", "video", "audio")
    for ending in ("", "s", "_url", "_urls", "_path", "_paths", "_file", "_files")
)


@dataclass(frozen=True)
class Report:
    """Adds warnings about the record at `place` to `notes`."""

    notes: Notes
    place: str

    def ignored(self, noun: str, fields: Mapping[str, Any], remedy: str) -> None:
        """Name the fields that hold a value and are not harmless."""
        for name, value in fields.items():
            is_row_number = not name.strip() and str(value).isdecimal()
            if column_key(name) not in HARMLESS and not is_empty(value) and not is_row_number:
                self.notes.ignore(noun, name, self.place, remedy)

    def changed(self, verb: str, reason: str, remedy: str) -> None:
        """Count the record in a warning."""
        self.notes.add(verb, "row", reason, self.place, remedy)


def check_no_media(fields: Mapping[str, Any]) -> None:
    """Reject a record or message that comes with media: without them, its answer would teach the model to guess."""
    for name, value in fields.items():
        item = value[0] if isinstance(value, list) and value else value
        is_embedded = isinstance(item.get("bytes") if isinstance(item, dict) else item, bytes)
        is_image_file = name == "file_name" and suffix_of(Path(str(value)))[1:] in IMAGE_SUFFIXES.split()
        if (name in MEDIA and not is_empty(value)) or is_embedded or is_image_file:
            raise RecordError(
                f"{name[:40]!r} holds images or other media, and isles trains language models on text only; remove "
                "that field if the answers do not depend on it, or use TRL's SFTTrainer with IslesCallback"
            )
