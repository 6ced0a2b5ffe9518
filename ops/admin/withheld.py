"""Keep and find what saved models leave out: the data's system prompt, and the secret settings of an older run."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from isles.proto.config.credentials import REDACTED
from isles.proto.errors import UsageError
from isles.proto.run.record import Scalar
from isles.proto.runtime.atomic_files import atomic_write
from isles.proto.runtime.private_folders import ignore_file_in_git
from isles.workers.trainer.tasks.sharing import PROMPT_FILE, WITHHELD_PROMPT, published, recorded_system_prompt
lazy from isles.brokers.core.ledger import run_record
lazy from isles.brokers.store.places import find_store, query_index

PROMPT_MODE: Final = 0o640
"""Under Compose, the host's user reads the results through their group."""


def keep_prompt(settings: Mapping[str, Scalar], folder: Path) -> None:
    """Write a withheld system prompt into the folder of a run's results. Raises UsageError."""
    if WITHHELD_PROMPT in published(settings):
        ignore_file_in_git(path := folder / PROMPT_FILE)
        try:
            atomic_write(path, recorded_system_prompt(settings), mode=PROMPT_MODE)
        except OSError as error:
            raise UsageError(f"{path} cannot be written: {error.strerror or error}") from error


def read_prompt(run_dir: Path) -> str:
    """Return the system prompt of the run in a folder, also before its end. Raises UsageError if it is not there."""
    try:
        return (run_dir / PROMPT_FILE).read_bytes().decode()
    except OSError, ValueError:
        if prompt := recorded_system_prompt(_stored_settings(run_dir)):
            return prompt
    raise UsageError(
        f"The model needs its data's system prompt, which is in {PROMPT_FILE} of its run folder, and not in {run_dir}. "
        "Pass the prompt as --system, or --system '' to sample without it."
    )


def with_secrets(settings: Mapping[str, Scalar], run_dir: Path) -> dict[str, Scalar]:
    """Complete a saved model's redacted settings, which its task may need, from the store in `run_dir`."""
    redacted = [name for name, value in settings.items() if value == REDACTED]
    stored = _stored_settings(run_dir) if redacted else {}
    return {**settings, **{name: stored[name] for name in redacted if name in stored}}


def _stored_settings(run_dir: Path) -> Mapping[str, Scalar]:
    if find_store(run_dir) is None:
        return {}
    record = query_index(run_dir, run_record)
    return {} if record is None else record.task_settings
