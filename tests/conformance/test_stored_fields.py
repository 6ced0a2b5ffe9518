"""A broker drops the fields that it does not know when it rewrites a value, so a new one needs a new store format."""

import json
from pathlib import Path

from pydantic import TypeAdapter

from isles.brokers.core import privacy, rollback_points
from isles.brokers.core.ending import StoredEnd
from isles.brokers.core.lineage import Lineage
from isles.brokers.core.validations import Standing
from isles.brokers.store.index import FORMAT
from isles.proto.messages import Contribution, ReportInfo, VersionInfo
from isles.proto.run.record import RunRecord

GOLDEN = Path(__file__).parent / "golden_stored_fields.json"
"""The newest store format, and the fields of each model in it. Monitoring data may be dropped, and is left out."""
MODELS = (RunRecord, StoredEnd, Lineage, Standing, Contribution, VersionInfo, ReportInfo, rollback_points._StoredPoints)


def stored_fields():
    schemas = TypeAdapter(tuple[MODELS]).json_schema()["$defs"] | privacy._STORED.json_schema()["$defs"]
    return {name: " ".join(sorted(one["properties"])) for name, one in schemas.items() if "properties" in one}


def test_the_stored_models_have_the_fields_of_the_newest_format():
    assert {"format": FORMAT, **stored_fields()} == json.loads(GOLDEN.read_text()), (
        f"Raise FORMAT if it is released, and edit {GOLDEN.name}."
    )
