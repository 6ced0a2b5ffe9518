"""Bring a stored run record up to this release. Records in messages need no migration."""

from __future__ import annotations

from typing import Any, Final

RENAMED_SYNC: Final = {"books": "accounting", "has_cues": "sync_requests", "horizon_versions": "max_staleness"}
"""Name of a sync setting up to 0.12.0 -> its name today."""


def migrate(record: Any) -> Any:
    """Return the parsed JSON of a stored run record as this release writes it. The argument is not modified.

    A current record is returned unchanged. So is anything malformed, which validation then reports.
    """
    if not isinstance(record, dict):
        return record
    migrated = dict(record)
    if "sync" in record:
        migrated["sync"] = _renamed(record["sync"])
    if isinstance(record.get("past_sync"), list):
        migrated["past_sync"] = [_renamed(sync) for sync in record["past_sync"]]
    return migrated


def _renamed(sync: Any) -> Any:
    return {RENAMED_SYNC.get(name, name): value for name, value in sync.items()} if isinstance(sync, dict) else sync
