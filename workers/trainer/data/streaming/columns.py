"""Find the large columns of a parquet file that no layout reads, so that they need not be fetched."""

from collections import Counter
from typing import Any, Final

from isles.workers.trainer.data.records.layouts import Layouts
from isles.workers.trainer.data.split_column import may_mark_splits

LARGE_SHARE: Final = 0.05
"""Share of a row group's bytes from which an unused column is left out. Leaving out a smaller one saves less than the
further request costs. This changes the size of records, and so what cursors mean."""


def unused_columns(table: Any, layouts: Layouts) -> dict[str, float]:
    """Return the columns to leave out of a `ParquetFile`, each with its share of the first row group's bytes."""
    if not table.num_row_groups:
        return {}
    group = table.metadata.row_group(0)
    has_layout = bool(layouts.matching(table.schema_arrow.names))
    sizes: Counter[str] = Counter()
    needed = set()
    for index, (name, *_) in enumerate(table.reader.column_paths):
        sizes[name] += group.column(index).total_compressed_size
        leaf = table.schema.column(index)
        has_bytes = leaf.physical_type.endswith("BYTE_ARRAY")
        may_be_media = has_bytes and leaf.logical_type.type == "NONE"
        known = group.column(index).statistics if leaf.logical_type.type == "STRING" else None
        has_marks = known and known.has_min_max and may_mark_splits(name, layouts.settings, _extremes(known))
        # If the names give no layout, any column of strings may turn out to hold the text or the chat.
        if layouts.may_read(name) or may_be_media or has_marks or (has_bytes and not has_layout):
            needed.add(name)
    if not needed:
        return {}
    shares = {name: size / max(1, sizes.total()) for name, size in sizes.items() if name not in needed}
    return {name: share for name, share in shares.items() if share >= LARGE_SHARE}


def _extremes(statistics: Any) -> list[str]:
    """A writer may have cut these values in the middle of a character."""
    return [value.decode(errors="replace") for value in (statistics.min_raw, statistics.max_raw)]
