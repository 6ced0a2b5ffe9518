"""NEXT_RUN: keep the run that the volumes hold under its name, and put a new one in its place.

The new run is prepared in `runs/.draft` of the store's volume. Renaming that to `.ready` commits the change, and any
later start completes it. Meanwhile the volume has no index, so a broker refuses it.
"""

import itertools
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from subprocess import TimeoutExpired
from typing import Final

from isles.brokers.core.ledger import STORE_NAME, run_record
from isles.brokers.core.lineage import Lineage
from isles.brokers.store.index import Index
from isles.brokers.store.local.lock import StoreLock
from isles.brokers.store.places import lock_store, query_index
from isles.brokers.store.store import BESIDE_STORE, INDEX_NAME
from isles.ops.compose.inputs import inputs_of
from isles.ops.compose.owner import compose_command, project_name
from isles.ops.compose.replaced_run import write_results
from isles.ops.compose.script_edits import journal_of, recorded_digests
from isles.ops.compose.share import SCRIPT_PREFIX, read_last_settings
from isles.ops.follow.result_folder import RUNS, ResultFolder
from isles.proto.config.loader import variable_name
from isles.proto.errors import ConfigError, IslesError, StoreLockedError, UsageError
from isles.proto.observability.logs import Logger
from isles.proto.run.ids import is_name
from isles.proto.runtime.atomic_files import atomic_write
from isles.workers.tracking.edits import find_edits
from isles.workers.trainer.models.adapter_files import local_base_of

STAYING: Final = BESIDE_STORE | {RUNS}
SETTINGS_NAME: Final = "settings.json"
REPLACES_NAME: Final = "replaces"
PREVIEW: Final = Path(".preview")


@dataclass(frozen=True)
class RunVolumes:
    """The places that hold the present run, in the service `prepare`."""

    store: Path
    last_settings: Path
    results: Path
    saved: Path
    """The evaluator's volume."""
    logger: Logger

    def start_next(self, name: str, settings: Mapping[str, str], prepare: Callable[[Path, Path], None]) -> None:
        """Make `name` the present run, unless it is. `prepare` checks it, given its store and its file of settings.

        Raises UsageError, or what `prepare` raises. Nothing has moved then. The present run may be named only with
        the `settings` of its last start.
        """
        if not is_name(name):
            raise ConfigError(f"NEXT_RUN={name!r:.80} is not a valid name. Use lower-case letters, digits and dashes.")
        if (self.store / INDEX_NAME).exists():
            present, record = query_index(self.store, lambda index: (Lineage.read(index).name, run_record(index)))
            if present == name:
                self._check_repeated(name, settings, has_begun=record is not None)
                return
        if self._is_taken(name):
            raise ConfigError(
                f"NEXT_RUN={name} is the name of an earlier run. Give a new name, or none to resume. A new run trains "
                f"on from a fine-tuned one with --model results/{RUNS}/{name}/model."
            )
        draft = self.store / RUNS / ".draft"
        try:
            with lock_store(self.store) as old:
                lineage = Lineage.read(old.index)
                if run_record(old.index) is None:  # there is nothing to keep
                    self.last_settings.unlink(missing_ok=True)
                    Lineage(name=name, replaced=lineage.replaced).write(old.index)
                    return
                shutil.rmtree(draft, ignore_errors=True)
                with lock_store(draft / "store") as new:
                    Lineage.after(old.index, name).write(new.index)
                names = itertools.chain([lineage.name], (f"run-{number}" for number in itertools.count(1)))
                kept_name = next(one for one in names if one not in ("", name) and not self._is_taken(one))
                self.check_staying(settings, kept_name)
                is_input = any((RUNS, kept_name) in itertools.pairwise(path.parts) for path in _inputs(settings))
                if is_input:
                    self._write_results(old.index, kept_name, is_needed=True)
                with self._preview(kept_name) if is_input else nullcontext():
                    prepare(draft / "store", draft / SETTINGS_NAME)
                if not is_input:  # last, so that bad flags are refused at once
                    self._write_results(old.index, kept_name, is_needed=False)
        except StoreLockedError as error:
            text = "Cannot start the next run while the broker runs. Run `docker compose stop` first."
            raise StoreLockedError(text) from error
        atomic_write(draft / REPLACES_NAME, kept_name)
        draft.rename(draft.with_name(".ready"))
        self.complete()

    def complete(self) -> None:
        """Make the moves of a committed change, if there is one. Each step may be repeated."""
        self._end_preview()
        if (ready := self.store / RUNS / ".ready").exists():
            lock = StoreLock(self.store)
            try:
                self._swap(ready)
            finally:
                lock.release()

    def check_staying(self, settings: Mapping[str, str], kept_name: str = "") -> None:
        """Raise ConfigError if a new run would read one of the results that make way for its own."""
        for path in _inputs(settings):
            real = Path(os.path.realpath(path))
            for top in (real, *real.parents):  # the result folder is mounted twice
                if ResultFolder(self.results).is_of_run(top.name) and _is_same(top.parent, self.results):
                    kept = os.path.relpath(top.parent / RUNS / kept_name / real.relative_to(top.parent))
                    remedy = f"Name its next place, {kept}," if kept_name else "Copy it elsewhere, and name the copy"
                    raise ConfigError(
                        f"A new run cannot read {os.path.relpath(real)}, which moves away when it starts. {remedy} "
                        "in FLAGS; for an adapter's base, with --base-model."
                    )

    def _write_results(self, index: Index, name: str, *, is_needed: bool) -> None:
        last = read_last_settings(self.last_settings) or {}
        given = {key: value for key, value in last.items() if not key.startswith(SCRIPT_PREFIX)}
        folder = ResultFolder(self.results)
        try:
            write_results(index, self.store, folder, models=self.saved / "models", name=name, given=given)
        except (IslesError, OSError, TimeoutExpired) as error:
            text = f"The model of the run {name} could not be written: {str(error).rstrip('.')}."
            if is_needed:
                raise ConfigError(f"{text} Correct that, or start from another model.") from error
            output = folder.model_dir if "task.model" in given else folder.model
            text += (
                f" Its weights are kept. Export them with: {compose_command(project_name())} run --rm --no-deps "
                f"prepare export /data/{RUNS}/{name} --output /results/{RUNS}/{name}/{output.name}"
            )
            self.logger.warning("export.failed", text=text)

    @contextmanager
    def _preview(self, name: str) -> Iterator[None]:
        """Link the results to where they will be, so that the next run is checked before anything moves."""
        try:
            (links := self.results / RUNS / PREVIEW).mkdir(parents=True)
            for path in ResultFolder(self.results).results():
                (links / path.name).symlink_to(Path("../..", path.name))
            links.with_name(name).symlink_to(PREVIEW)
            yield
        finally:
            self._end_preview()

    def _end_preview(self) -> None:
        for path in self.results.glob(f"{RUNS}/*"):
            if path.is_symlink() and path.readlink() == PREVIEW:
                path.unlink()
        shutil.rmtree(self.results / RUNS / PREVIEW, ignore_errors=True)

    def _check_repeated(self, name: str, settings: Mapping[str, str], *, has_begun: bool) -> None:
        last = read_last_settings(self.last_settings)
        if last is None:
            return
        differing = {key for key, _ in last.items() ^ settings.items()}
        keys = sorted(key for key in differing if key == SCRIPT_PREFIX or not key.startswith(SCRIPT_PREFIX))
        store = query_index(self.store, lambda index: index.value(STORE_NAME) or b"").decode()
        journal = journal_of(self.last_settings.parent, store)
        keys += filter(None, find_edits(recorded_digests(last), recorded_digests(settings), journal))
        if not keys:
            return
        if has_begun:
            keys = [key.removeprefix(SCRIPT_PREFIX) or "the command after `--`" for key in keys]
            raise ConfigError(
                f"NEXT_RUN={name} is the name of the present run, which has other settings: {', '.join(keys)}. Give "
                "another name to start a new run, or none to change this one."
            )
        self.last_settings.unlink()  # a kill may leave the run created and its settings unwritten

    def _swap(self, ready: Path) -> None:
        runs = ready.parent
        name = (ready / REPLACES_NAME).read_text()
        if not (runs / name).exists():
            _move(_store_entries(self.store), ready / "old/store")
            _move(self.saved.glob("models"), self.saved / RUNS / name)
            ResultFolder(self.results).set_results_aside(self.results / RUNS / name)
            (ready / "old").rename(runs / name)
        atomic_write(self.last_settings, (ready / SETTINGS_NAME).read_bytes())
        _move(reversed(_store_entries(ready / "store")), self.store)
        shutil.rmtree(ready.rename(runs / ".draft"))
        text = f"The last run is now in {RUNS}/{name}, in the result folder and in the broker's /data."
        self.logger.info("result.moved", path=f"{RUNS}/{name}", text=text)

    def _is_taken(self, name: str) -> bool:
        return any((folder / RUNS / name).exists() for folder in (self.store, self.results, self.saved))


def _inputs(settings: Mapping[str, str]) -> list[Path]:
    """Return the paths that the settings may name, with the base that an adapter names."""
    named = [source for _, source in inputs_of({variable_name(key): value for key, value in settings.items()})]
    with suppress(UsageError):  # the task says what is wrong with its adapter
        named.append(settings.get("task.base_model") or local_base_of(settings.get("task.model", "")))
    return [Path(one) for one in named if one]


def _is_same(one: Path, other: Path) -> bool:
    return os.path.exists(one) and os.path.exists(other) and one.samefile(other)


def _store_entries(store: Path) -> list[Path]:
    """Return what belongs to a store, with the index first."""
    entries = (path for path in store.iterdir() if path.name not in STAYING)
    return sorted(entries, key=lambda path: path.name != INDEX_NAME)


def _move(paths: Iterable[Path], folder: Path) -> None:
    for path in paths:
        folder.mkdir(parents=True, exist_ok=True)
        path.rename(folder / path.name)
