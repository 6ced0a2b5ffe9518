"""Find the edits of a script's project under Compose. The scripts of a machine share one journal for each run."""

from collections.abc import Iterator, Mapping
from pathlib import Path

from isles.ops.compose.share import SCRIPT_PREFIX, Script, read_last_settings
from isles.proto.messages import Status
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.comm.file_settings import FILE_PREFIX, reported_digest
from isles.workers.tracking.edits import find_edits
from isles.workers.tracking.used_files import file_digest


def journal_of(volume: Path, store: str) -> Path:
    """Return the journal of the run with this store ID, in the checkpoint volume."""
    return volume / "_journals" / digest_of(store.encode())[:16]


def recorded_digests(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the `Script.digests` among the settings of a start."""
    return {key.removeprefix(SCRIPT_PREFIX): one for key, one in settings.items() if key.startswith(SCRIPT_PREFIX)}


def edits_since(last_file: Path, script: Script, status: Status) -> list[str]:
    """Return what has changed since the start whose settings are in `last_file`, given the stored status."""
    if (last := read_last_settings(last_file)) is None:
        return []
    journal = journal_of(last_file.parent, status.telemetry.store if status.telemetry else "")
    reported = () if journal.exists() else _reported_edits(status, last_file.stat().st_mtime)
    return list(dict.fromkeys([*find_edits(recorded_digests(last), script.digests, journal), *reported]))


def _reported_edits(status: Status, since_unix: float) -> Iterator[str]:
    """On a machine without workers, go by what those of others have reported. Their copies may always have differed."""
    for key, digests in status.script_settings.items():
        path = Path(key.removeprefix(FILE_PREFIX))
        is_new = key.startswith(FILE_PREFIX) and file_digest(path) and path.stat().st_ctime > since_unix
        if is_new and reported_digest(path) not in digests:
            yield str(path)
