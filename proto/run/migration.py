"""Bring a stored run record up to this release. Records in messages need no migration."""

from typing import Any, Final

from isles.proto.run.features import AUTO_OUTER_STEP, RUN_FEATURES
from isles.proto.run.strictness import CHECKS_0_14, CHECKS_0_15

RENAMED_SYNC: Final = {"books": "accounting", "has_cues": "sync_requests", "horizon_versions": "max_staleness"}
"""Name of a sync setting up to 0.12.0 -> its name today."""
STRICTNESS_FLAGS: Final = {"has_strict_checks": CHECKS_0_14, "has_stricter_checks": CHECKS_0_15}
"""Flag of a record up to 0.15.0 -> the `strictness` that it stands for."""


def migrate(record: Any) -> Any:
    """Return the parsed JSON of a stored run record as this release writes it. The argument is not modified.

    It drops the features that now follow from others, and adds none: an absent one may be the user's choice, and
    decides how stored contributions are read. Validation drops the switches of earlier synchronisation rules.

    A current record is returned unchanged. So is anything malformed, which validation then reports.
    """
    if not isinstance(record, dict):
        return record
    migrated = dict(record)
    if levels := [level for flag, level in STRICTNESS_FLAGS.items() if migrated.pop(flag, False)]:
        migrated["strictness"] = max(levels)
    if "sync" in record:
        migrated["sync"] = _renamed(record["sync"])
    if isinstance(record.get("past_sync"), list):
        migrated["past_sync"] = [_renamed(sync) for sync in record["past_sync"]]
    if isinstance(record.get("features"), list):
        migrated["features"] = [name for name in record["features"] if name in RUN_FEATURES]
    return migrated


def migrate_unit(unit: Any) -> Any:
    """Return today's word for a stored unit. Without `share`, 0.15.0 counted a million for each epoch."""
    return "tokens" if unit == "microepochs" else unit


def multiplied_weight_decay(record: dict[str, Any]) -> bool:
    """Return whether an earlier release's record is of a run whose outer step multiplied the weight decay."""
    return AUTO_OUTER_STEP in record.get("features", ()) and not record.get("separates_decay")


def _renamed(sync: Any) -> Any:
    return {RENAMED_SYNC.get(name, name): value for name, value in sync.items()} if isinstance(sync, dict) else sync
