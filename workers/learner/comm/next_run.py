"""Take a worker into the next run at its broker's address, if its last run is over and its owner agrees.

The learner's checkpoint folder is cleared in place, so that a privacy ledger in it goes on counting.
"""

import os
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from pydantic import BaseModel, ValidationError

from isles.proto.errors import ConfigError, RefusedError, UsageError
from isles.proto.messages import Status
from isles.proto.observability.disclosure import OTHER_CODE_TEXT, PRIVATE_RUN_TEXT
from isles.proto.observability.logs import Logger
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.record import RunRecord
from isles.proto.runtime.atomic_files import atomic_write
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.checkpoint import INDEX_NAME, origin_of
from isles.workers.learner.identity import IDENTITY_NAME
from isles.workers.learner.settings import HELD_VARIABLE, WorkerSettings

NOTE_NAME: Final = "last-run.json"
EARLIER_PREFIX: Final = "earlier-"
SAVED_PLAN: Final = "memory-plan-{rank}.json"
"""In the checkpoint folder: the plan with which a rank of the built-in trainer restarts after it ran out of memory."""
RUN_FILES: Final = (IDENTITY_NAME, SAVED_PLAN.format(rank="*"), "checkpoint-*.*", INDEX_NAME)
"""The files that belong to one run. The index moves last, so that an interrupted move is repeated."""


class Consent(BaseModel):
    """A run that the machine's owner has let a worker join."""

    store: str
    has_private_data: bool = False
    model: dict[str, str] | None = None
    """The model's repositories and commits. None if unknown."""

    @classmethod
    def to(cls, record: RunRecord, store: str, model_settings: Sequence[str]) -> Consent:
        model = {name: str(value) for name in model_settings if (value := record.task_settings.get(name))}
        return cls(store=store, has_private_data=PRIVATE_SITES in record.features, model=model)


class Note(BaseModel):
    """What a checkpoint folder remembers of its last run."""

    store: str = ""
    """The store that the learner's ID and checkpoint belong to."""
    is_finished: bool = False
    address: str = ""
    consent: Consent | None = None


class NextRun:
    """Does nothing, except under `isles supervise --hold` or with `--follow-any-run`. Use it on rank 0.

    Args:
        settings: The worker's settings.
        read_status: Asks the broker.
        logger: Is told when the worker follows.
        model_settings: The task settings that name the model's repositories and commits.
        trusts_code: Whether the worker runs the code in those.
        keeps_all: Never delete an earlier checkpoint, which may hold the only copy of local tensors.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        read_status: Callable[[], Status],
        logger: Logger,
        *,
        model_settings: Sequence[str] = (),
        trusts_code: bool = False,
        keeps_all: bool = False,
    ) -> None:
        self.store = ""
        """The only store that this process may join, once that is known."""
        self._settings = settings
        self._model_settings, self._trusts_code, self._keeps_all = model_settings, trusts_code, keeps_all
        self._is_enabled = self._settings.follow_any_run or HELD_VARIABLE in os.environ
        self._read_status = read_status
        self._logger = logger
        self._folder: Path | None = None
        self._note = Note()
        self._has_foreign_checkpoint = False
        self._consents = [Consent(store=first)] if (first := os.environ.get(HELD_VARIABLE)) else []

    def must_await(self) -> bool:
        """Return whether this worker's flags and data were meant for another run, so that it must not create this."""
        if self._settings.follow_any_run or self._has_foreign_checkpoint or not self._consents:
            return False
        return all(one.store != self.store for one in self._consents)

    def enter(self, folder: Path) -> None:
        """Set aside what a locked checkpoint folder holds of a run that is over. Raises as `admit` does."""
        if not self._is_enabled or not (status := self._read_status()).store_id:
            return
        with suppress(OSError):  # `_save` reports it
            folder.mkdir(parents=True, exist_ok=True)
        note, origin = _read_note(folder), origin_of(folder)[1]
        if origin and origin != note.store:
            note = Note(store=origin, consent=Consent(store=origin))
        # A replica in a new folder has no more rights than the others.
        notes = [note, *(one for one in map(_read_note, folder.parent.glob("*")) if self._is_replica(one))]
        # A worker that never saw a run's record was still started for that run alone.
        awaited = [Consent(store=one.store) for one in notes if one.store]
        self._consents = [one.consent for one in notes if one.consent] or awaited or self._consents
        is_finished = any(one.is_finished for one in notes if one.store == origin)
        if origin not in ("", status.store_id, *status.replaced_stores) and not is_finished:
            self._has_foreign_checkpoint = True
            return  # the broker refuses this checkpoint, and says why
        # Stored, so that a restart does not take the new run for the first.
        note.consent = note.consent or next((one for one in self._consents if one.store != status.store_id), None)
        self._folder, self._note = folder, note
        self._save()
        self._check(status)
        if note.store not in ("", status.store_id):
            _set_aside(folder, note.store, may_delete=note.store in status.replaced_stores and not self._keeps_all)
            text = "Its last run is over, so this worker joins the next one."
            self._logger.info("run.followed", store=status.store_id, text=text)
        self.admit(status)

    def admit(self, status: Status) -> None:
        """Check a run before any of its code or this machine's data is loaded, and remember it.

        Raises:
            ConfigError: If the run needs the consent of this machine's owner.
            RefusedError: If the broker's store has changed since the last call.
        """
        if not self._is_enabled or not status.store_id:
            return
        if self.store not in ("", status.store_id):
            raise RefusedError("The broker began another run while this worker started. Start the worker again.")
        self.store = status.store_id
        self._note = Note(
            store=self.store,
            is_finished=status.run_state is not None and status.run_state.is_finished,
            address=self._settings.address,
            consent=self._check(status) or self._note.consent,
        )
        self._save()

    def note_created(self, record: RunRecord) -> None:
        self._consents.append(Consent.to(record, self.store, self._model_settings))
        self._note.consent = self._consents[-1]
        self._save()

    def note_finished(self) -> None:
        self._note.is_finished = True
        self._save()

    def _is_replica(self, note: Note) -> bool:
        return note.address == self._settings.address

    def _check(self, status: Status) -> Consent | None:
        """Return the consent to the broker's run, if it has one. Raises ConfigError."""
        if status.run_record is None:
            return None
        run = Consent.to(status.run_record, status.store_id, self._model_settings)
        if self._settings.follow_any_run or any(one.store == run.store for one in self._consents):
            return run
        if self._consents and any(one.has_private_data for one in (run, *self._consents)):
            raise ConfigError(PRIVATE_RUN_TEXT)
        if self._trusts_code and any(one.model != run.model for one in self._consents):
            raise ConfigError(OTHER_CODE_TEXT)
        return run

    def _save(self) -> None:
        if self._folder is None:
            return
        try:
            if self._note != _read_note(self._folder):
                atomic_write(self._folder / NOTE_NAME, self._note.model_dump_json())
        except OSError as error:
            raise UsageError(f"{self._folder} cannot be written ({error.strerror}). Check its disk.") from error


def _read_note(folder: Path) -> Note:
    try:
        return Note.model_validate_json((folder / NOTE_NAME).read_bytes())
    except OSError, ValidationError:
        return Note()


def _set_aside(folder: Path, store: str, *, may_delete: bool) -> None:
    """Move a run's files into a subfolder. Older ones go only if home has replaced the run, and so was not lost."""
    earlier = folder / f"{EARLIER_PREFIX}{digest_of(store.encode())[:8]}"
    earlier.mkdir(exist_ok=True)
    for path in [path for pattern in RUN_FILES for path in folder.glob(pattern)]:
        path.replace(earlier / path.name)
    if not (earlier / INDEX_NAME).exists():
        shutil.rmtree(earlier)
    elif may_delete:
        for path in set(folder.glob(f"{EARLIER_PREFIX}*")) - {earlier}:
            shutil.rmtree(path)
