"""Bring a store of an earlier release to this release's format. Only writers do; readers migrate in memory. Pure."""

import json
from typing import Final

from isles.brokers.base.events import Log
from isles.brokers.store.index import FORMAT, FORMAT_KEY, RUN_RECORD, Index
from isles.proto.run.migration import multiplied_weight_decay
from isles.proto.run.record import parse_stored_record

NOTE: Final = "migration"
"""Key of the value that holds what the migration changed, until a broker has logged it."""
SEPARATE_DECAY_FORMAT: Final = 14
"""From this format on, every run applies its weight decay once, and its record no longer says so."""
MIGRATED: Final = "An earlier release stored this run. It continues with today's synchronisation rules."
DECAY_CHANGED: Final = (
    " Its weight decay was multiplied by about 2 to 4, and is now applied once. If you lowered the decay to make up "
    "for that, the run now has less than you meant: see docs/upgrading.md."
)


def migrate_store(index: Index) -> None:
    """Store the run record as this release writes it, and lock earlier releases out, in one transaction."""
    with index.transaction():
        found = int(index.value(FORMAT_KEY) or FORMAT)
        if found == FORMAT:
            return
        if (stored := index.value(RUN_RECORD)) is not None:
            try:
                record = parse_stored_record(stored)
            except ValueError:
                return  # whoever reads the record reports the damage
            index.put_value(RUN_RECORD, record.model_dump_json().encode())
            is_changed = found < SEPARATE_DECAY_FORMAT and multiplied_weight_decay(json.loads(stored))
            note = {"from_format": found, "is_decay_changed": is_changed}
            index.put_value(NOTE, json.dumps(note).encode())
        index.put_value(FORMAT_KEY, str(FORMAT).encode())


def take_migration_log(index: Index) -> list[Log]:
    """Return the log line of a migration, once."""
    if (stored := index.value(NOTE)) is None:
        return []
    index.delete_value(NOTE)
    note = json.loads(stored)
    if note["is_decay_changed"]:
        return [Log("warning", "run.migrated", note | {"text": MIGRATED + DECAY_CHANGED})]
    return [Log("info", "run.migrated", note | {"text": MIGRATED})]
