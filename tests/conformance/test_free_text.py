"""Every field in which a worker, its supervisor or a relay can send text says why no private row gets into it."""

from isles.brokers.routing.router import HANDLERS
from isles.proto.messages import AskStatus, Hello

CLASSES = {
    "passed through `disclosed`": """
        LogLine.text LogLine.traceback ProcessReport.obstacle ProcessReport.text Progress.checkpoint_error""",
    "words of isles": """
        Contribution.codec AskStatus.release Hello.release LogLine.event MergeRecord.codec MergeRecord.features
        MergeRecord.interval_limit MergeRecord.merge_rule Report.name RunRecord.features SyncSettings.codec_down
        SyncSettings.codec_up""",
    "names, addresses and settings that the site has configured": """
        ContributionId Hello.id Hello.region Hello.run Hello.stated LearnerReport.device LearnerReport.host
        LearnerStats.learner VersionInfo.constrained_by
        ProcessReport.learner ProcessReport.region Progress.closed_ports RelayBeat.closed_ports
        RelayFacts.region Upload.closed_ports""",
    "names of metrics, which the site's code chooses": "ClaimBest.metric LearnerReport.metrics Report.metrics",
    "the definition of the run, from the site that starts it": """
        RunRecord.corpus_digest RunRecord.fingerprints RunRecord.labels RunRecord.manifest RunRecord.run RunRecord.task
        RunRecord.task_settings RunRecord.frozen_sketches""",
    "keys, tokens and digests": """
        AskStatus.store_id Hello.manifest_digest Hello.rejoin Hello.store Proof.public RelayBeat.keys_digest""",
    "numbers and digests, with fixed words": "Hello.fingerprints",
    "packed rates times decays": "Contribution.decay MergeInput.decay",
    "maps of numbers": "Contribution.cursor Leave.untrained Report.versions Shards.returned",
    "from a private site, only numbers and the names of optimizers' settings": "Report.settings",
    "never sent by a private site's worker": "SavedModel.path Shards.data_sample",
}


def has_text(schema):
    """Return whether a JSON schema, without the models in it, allows a string that is not a constant or hexadecimal."""
    if isinstance(schema, list):
        return any(map(has_text, schema))
    if not isinstance(schema, dict) or schema.keys() & {"enum", "const"} or "^[0-9a-f]" in schema.get("pattern", ""):
        return False
    return schema.get("type") in ("string", "object") or any(map(has_text, schema.values()))


def text_fields():
    sent = [Hello, AskStatus, *(kind for kind, handler in HANDLERS.items() if handler.roles & {"worker", "relay"})]
    models = {}
    for kind in sent:
        schema = kind.model_json_schema()
        del schema["properties"]["session"]  # the broker's own token
        models |= {kind.__name__: schema, **schema.get("$defs", {})}
    fields = {f"{model}.{name}": one for model in models for name, one in models[model].get("properties", {}).items()}
    fields |= {model: schema for model, schema in models.items() if "properties" not in schema}
    return sorted(name for name, schema in fields.items() if has_text(schema))


def test_every_field_of_text_is_classified():
    assert text_fields() == sorted(" ".join(CLASSES.values()).split())
