"""Say how a run has ended, from its log records."""

from collections.abc import Mapping
from typing import Any, Final

from isles.ops.format import counted
from isles.ops.tail.folding import VALUE_MAX
from isles.ops.tail.records import Record
from isles.proto.runtime.advice import advised

WRITERS_OF_RESULTS: Final = frozenset({"follower", "up"})
"""The processes that write the model and then log `run.finished`."""
HEADINGS: Final = {"finished": "The run finished", "interrupted": "The run was interrupted", "failed": "The run failed"}


class Ending:
    """Prefers the follower's or launcher's `run.finished`, and otherwise relies on the broker and the workers."""

    def __init__(self) -> None:
        self._finished: Mapping[str, Any] | None = None
        self._final: Mapping[str, Any] | None = None
        self._validation: Mapping[str, Any] = {}
        self._has_follower = False
        self._training: set[str] = set()
        self._worker_error = ""

    def add(self, record: Record) -> None:
        self._has_follower |= record.process in WRITERS_OF_RESULTS
        is_worker = record.process == "worker"
        match record.event:
            case "run.finished":
                self._finished = record.fields
            case "model.final":
                self._final = record.fields
            case "loss.evaluated":
                self._validation = record.fields
            case "round.committed" | "run.changed":  # the run goes on, or was reopened
                self._finished = self._final = None
            case "child.started":
                self._finished = None
            case "learner.joined" | "learner.progressed":
                self._training.add(record.subject)
            case "learner.expired":
                self._training.discard(record.subject)
            case "process.started" if is_worker:
                self._worker_error = ""
                if self._finished is not None and self._finished.get("status") != "finished":
                    self._finished = None
            case "process.failed" | "process.stopped" if is_worker:
                self._training.discard(record.name)
                self._worker_error = str(record.fields.get("text") or self._worker_error)

    def lines(self, *, is_last: bool) -> list[str]:
        """Describe the end. Empty if the run goes on, or if the follower may still report and `is_last` is False."""
        if self._finished is not None:
            return _finished_lines(self._finished)
        if self._has_follower and not is_last:
            return []
        if self._final is not None:
            rounds = _rounds(self._final)
            loss = self._validation.get("value") if _rounds(self._validation) == rounds else None
            export = f"The model is in the broker's store. Write it to a folder with {advised('export')}."
            return [_heading("finished", rounds, loss), export]
        if self._worker_error and not self._training:
            return ["No worker is training. The last one that failed said:", self._worker_error]
        return []


def _rounds(fields: Mapping[str, Any]) -> int | None:
    """Add up an event's `versions`, which the broker logs as a list and the evaluator as a map."""
    versions = fields.get("versions")
    versions = list(versions.values()) if isinstance(versions, dict) else versions
    return sum(versions) if isinstance(versions, list) and all(isinstance(one, int) for one in versions) else None


def _finished_lines(fields: Mapping[str, Any]) -> list[str]:
    summary = found if isinstance(found := fields.get("summary"), dict) else {}
    lines = [_heading(str(fields.get("status")), summary.get("rounds_committed"), summary.get("val_loss_last"))]
    if reason := str(summary.get("text") or ""):
        lines.append(reason[0].upper() + reason[1:] + ("" if reason.endswith(".") else "."))
    if model := fields.get("model"):
        lines.append(f"Model: {model}")
    elif "model" in fields:
        lines.append("No model was written.")
    return lines


def _heading(outcome: str, rounds: object, loss: object) -> str:
    text = HEADINGS.get(outcome, "The run ended")
    if isinstance(rounds, int) and rounds:
        text += f" after {counted(rounds, 'round')}"
    if isinstance(loss, int | float) and abs(loss) < VALUE_MAX:
        text += f", with validation loss {loss:.4g}"
    return f"{text}."
