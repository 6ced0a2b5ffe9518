"""Describe timeline entries in plain sentences."""

import re
from collections import defaultdict
from typing import Final

from isles.ops.monitor.health import place_text
from isles.ops.monitor.view import TimelineEvent
from isles.proto.messages import TimelineEntry

TEMPLATES: Final = {
    "broker.started": "The broker started.",
    "run.initialised": "{learner} created the run.",
    "client.joined": "{role} {id} joined.",
    "client.left": "{role} {id} left.",
    "client.refused": "{role} {id} was refused: {text}",
    "client.unblocked": "{id} reaches all ports now.",
    "client.revoked": "{role} {id} was disconnected because its key {key} was revoked.",
    "learner.silent": "Worker {learner} stopped sending heartbeats{where}.",
    "learner.returned": "Worker {learner} is back after {silent_seconds} s of silence.",
    "learner.expired": "Worker {learner} counts as lost after {silent_seconds} s of silence{where}.",
    "learner.resumed": "Worker {learner} takes steps again.",
    "learner.keeping_up": "Worker {learner} is no longer a straggler.",
    "rounds.awaited_first": "Rounds are slow, so workers now wait for each and train from the merged weights.",
    "rounds.overlapped": "Workers train during the rounds again.",
    "learner.unblocked": "The transfers of worker {learner} move again.",
    "fragments.caught_up": "No fragment lags behind any more.",
    "learner.recovered": "Worker {learner} computes finite values again.",
    "checkpoint.recovered": "Worker {learner} writes checkpoints again.",
    "learner.caught_up": "Worker {learner} contributes in time again.",
    "learner.accompanied": "Worker {learner} is no longer the only contributor.",
    "learner.quarantined": "Worker {learner} is quarantined after {num_rejected} rejections: {reason}",
    "learner.pardoned": "The quarantine of worker {learner} was ended.",
    "loss.not_finite": "The loss of worker {learner} is NaN or infinite.",
    "contribution.rejected": "A contribution of {learner} to fragment {fragment} was rejected: {reason}",
    "contribution.expired": "A contribution of {learner} to fragment {fragment} came too late.",
    "round.shared": "Rounds have several contributors again.",
    "rounds.slow_ended": "Workers no longer wait much for rounds.",
    "outer.leased": "Outer {outer} merges fragments {fragments}.",
    "outer.fenced": "Outer {outer} no longer holds fragment {fragment}.",
    "relay.silent": "Relay {relay} stopped sending heartbeats.",
    "relay.returned": "Relay {relay} is back.",
    "remote.logged": "{child} in region {region} logged {name}: {text}",
    "remote.crashed": "{child} in region {region} crashed: {text}",
    "remote.dropped": "{num_lines} warnings or errors were not forwarded. They are in the log on their machine.",
    "store.full": "The store is full, so uploads pause.",
    "store.available": "The bucket answers again.",
    "store.deletes_resumed": "The bucket accepts deletions again.",
    "store.repaired": "No stored blob is known to be damaged any more.",
    "standby.restored": "All standby brokers are running again.",
    "budget.reached": "The budget is reached. The live workers submit their remaining work.",
    "evaluator.saved": "The evaluator saved {path}.",
    "evaluator.finished": "The evaluator has validated the final model.",
    "run.ended_by_operator": "An operator has ended the run. The live workers submit their remaining work.",
    "run.ended_by_worker": "The script of worker {learner} has ended the run. All submit their remaining work.",
    "run.stopped_early": "The validation loss has stopped improving, so the run ends early.",
    "rollback.points_fit": "The store has space for all rollback points again.",
    "model.final": "The model is final.",
    "model.constrained": "The script's constraints were applied to the final model.",
    "privacy.spent": "Site {site} has spent its privacy budget in {steps} steps: epsilon {epsilon} at delta {delta}.",
    "privacy.finished": "Every site has spent its privacy budget.",
    "contribution.unused": "A contribution of {learner} to fragment {fragment} came after the run's end and is unused.",
    "store.relieved": "The store has enough space again.",
}
"""Other events are described by their `text` field, or else by all their fields."""
ROLE_AND_NAME: Final = re.compile(r"^(\w+) (\1(-\S+)?)(?= )", re.IGNORECASE)
"""A role before a name that repeats it, as in "Outer outer" or "Relay relay-us"."""


def describe_entry(entry: TimelineEntry) -> TimelineEvent:
    fields = entry.fields
    if template := _template(entry):
        where = f", {place_text(str(fields['host']))}" if "host" in fields else ""
        role = str(fields.get("role")).capitalize()
        text = template.format_map(defaultdict(lambda: "?", fields, role=role, where=where))
        text = ROLE_AND_NAME.sub(lambda found: found[2] if found[3] else f"The {found[2]}", text)
    else:
        text = str(fields.get("text") or " ".join([entry.event, *(f"{name}={one}" for name, one in fields.items())]))
    learner = fields.get("id" if fields.get("role") == "worker" else "learner", "")
    region = fields.get("region", "")
    return TimelineEvent(entry.seq, entry.unix, entry.level, entry.event, text, str(learner), str(region), fields)


def _template(entry: TimelineEntry) -> str | None:
    if (entry.event, entry.level) == ("broker.started", "warning"):
        return "The broker started again. The last one ended while workers were connected."
    return "{role} {id} reconnected." if entry.fields.get("is_reconnect") else TEMPLATES.get(entry.event)
