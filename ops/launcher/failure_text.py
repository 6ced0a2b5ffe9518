"""Explain that a run goes on without a worker or its evaluator, and what to do about it. Performs no I/O."""

from pathlib import PurePath
from typing import Final

from isles.ops.processes.child import Child
from isles.proto.errors import OutOfMemoryError

EVALUATOR_MEMORY_REMEDY: Final = (
    "If the GPU is full, add --set evaluator.offload=true or --set evaluator.device=cpu. If the host's memory is, run "
    "fewer workers or add --no-evaluator."
)

HOST_REMEDIES: Final = {
    "ModuleNotFoundError": "Send packages to the hosts with --requirements, and your own modules with --copy.",
    "FileNotFoundError": "Send further files to the hosts with --copy.",
    "HF_TOKEN": "Send this machine's token to the hosts with --forward-env HF_TOKEN.",
}
"""Text in the last output of a remote worker -> its remedy."""


def host_remedy(child: Child, message: str) -> str:
    """Return what to send to a host whose worker ended with `message`; empty if nothing seems to be missing."""
    return next((remedy for sign, remedy in HOST_REMEDIES.items() if child.host and sign in message), "")


def crash_texts(child: Child, log: PurePath, *, has_finished: bool = False, is_ending: bool = False) -> tuple[str, str]:
    """Describe a child that has crashed or was given up: the cause, and then the consequence and the remedy.

    `has_finished` means that a script's run has spent its budget, and `is_ending` that the shutdown has begun.
    """
    message, remedy = child.last_error, host_remedy(child, child.last_error if child.failure else child.crash.text)
    if child.role == "worker" and has_finished:
        consequence = "The run's model is not affected, but the script's own files may be missing."
    elif not child.failure:
        consequence = "" if is_ending else "It is started again."
    elif child.role == "evaluator":
        consequence = "Training is not affected, but there is no further validation, and no best or intermediate model."
        remedy = "Fix the error and resume the run, or add --no-evaluator."
        if child.last_code == OutOfMemoryError.exit_code:
            message, remedy = message.replace(OutOfMemoryError.remedy, ""), EVALUATOR_MEMORY_REMEDY
    else:
        consequence = "It stays stopped until the run is resumed."
    cause = ": ".join(filter(None, (child.failure, message))) if child.failure else child.crash.text
    return f"{cause.rstrip('. ')}.", " ".join(filter(None, (consequence, remedy, f"More in {log}")))
