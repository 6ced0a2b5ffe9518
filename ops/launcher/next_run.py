"""`isles up --after`: give a new run the keys and the address of an earlier one, so that invited machines follow."""

import itertools
import os
import secrets
import shutil
from dataclasses import dataclass, replace
from shlex import quote
from typing import Final, Self

import click

from isles.brokers.auth.key_state import KeyState, read_key_state, write_key_state
from isles.brokers.core.lineage import Lineage
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.places import lock_store, query_index
from isles.brokers.store.store import INDEX_NAME
from isles.ops.admin.reconfigure import read_record
from isles.ops.run_dir import EARLIER_KEYS, STAGED_KEYS, RunFolder, State, atomic_write
from isles.ops.settings import UpSettings, section_models
from isles.proto.auth.key_files import BROKER_FILE, client_file, read_broker_key
from isles.proto.config.loader import Config, Override, resolve
from isles.proto.errors import UsageError
from isles.proto.runtime.advice import advised
from isles.proto.transport.address import is_loopback
from isles.workers.learner.identity import LEDGER_NAME

LISTENING: Final = ("bind", "port", "websocket_port", "websocket_bind", "websocket_url")
SALT_NAME: Final = "run-salt"
"""In a copied key folder. SSH hosts name a run's folder after the broker's key and this random text."""
SUCCESSOR_NAME: Final = "next-run"
"""In the earlier run's folder: the relative path of the one that took its keys."""


@dataclass(frozen=True)
class EarlierRun:
    """The run folder of `--after`."""

    folder: RunFolder
    config: Config
    lineage: Lineage
    """That of the new run."""

    @classmethod
    def read(cls, folder: RunFolder, new: RunFolder) -> Self | None:
        """Return None if `new` has started after that run already. Raises UsageError if it cannot follow it."""
        if not folder.config.exists() or folder.path.resolve() == new.path.resolve():
            raise UsageError(f"--after {folder.path} is not the folder of another run. Name that of the last run.")
        lineage = query_index(folder.path, Lineage.after)
        if new.config.exists() and (new.store / INDEX_NAME).exists():
            with lock_store(new.store) as store:
                if Lineage.read(store.index) == lineage:
                    return None
        if read_record(new.store) is not None and new.read_state().num_starts:  # `isles init` is no start
            raise UsageError(f"{new.path} already holds a run. Leave out --after to resume it, or name a new folder.")
        if folder.is_locked():
            finish = advised("finish", quote(str(folder.path)))
            raise UsageError(f"The last run is still running. End it with {finish}.")
        _refuse_second_successor(folder, new, lineage)
        config = resolve(section_models(has_own_task=True), known=["broker", "up"], file=folder.config)
        return cls(folder, config, lineage)

    def with_address(self, requested: Config) -> Config:
        """Add the broker's addresses and ports, unless the command sets them."""
        broker = self.config.section("broker", BrokerSettings)
        values = broker.model_dump(include=set(LISTENING), exclude_defaults=True)
        if is_loopback(broker.host):  # where the broker moves if its last ports are taken
            values.pop("port", None)
        inherited = [Override(f"broker.{name}", str(value), "the flag --after") for name, value in values.items()]
        sections = {"broker": BrokerSettings}
        own = [one for key, one in requested.stated.items() if key.startswith("broker.")]
        merged = resolve(sections, flags=[*inherited, *own])
        return replace(
            requested, sections={**requested.sections, **merged.sections}, stated={**requested.stated, **merged.stated}
        )

    def with_ports(self, state: State) -> State:
        earlier = self.folder.read_state()
        return replace(state, address=earlier.address, relays=earlier.relays)

    def hand_over(self, new: RunFolder) -> None:
        """Copy the keys and privacy ledgers, and store that the new run replaces this one. May be repeated."""
        atomic_write(self.folder.path / SUCCESSOR_NAME, os.path.relpath(new.path.resolve(), self.folder.path.resolve()))
        try:
            self._copy_keys(new)
            for ledger in self.folder.workers.glob(f"*/{LEDGER_NAME}"):
                if not (copy := new.workers / ledger.relative_to(self.folder.workers)).exists():
                    copy.parent.mkdir(exist_ok=True)
                    atomic_write(copy, ledger.read_text(encoding="utf-8"))
        except OSError as error:
            raise UsageError(f"Cannot copy the keys of {self.folder.path}: {error}. Check both folders.") from error
        atomic_write(new.keys / SALT_NAME, secrets.token_hex(8))
        with lock_store(new.store) as store:
            self.lineage.write(store.index)

    def _copy_keys(self, new: RunFolder) -> None:
        """Update an earlier copy, or make one and set any other keys aside. Raises OSError or ConfigError."""
        public, state = read_broker_key(self.folder.keys).public, read_key_state(self.folder.keys)
        if (new.keys / BROKER_FILE).exists() and read_broker_key(new.keys).public == public:
            own = read_key_state(new.keys)
            write_key_state(new.keys, own.merged(state), own)
            return
        # With private data, a local worker that has a key would be a site of its own.
        local = self.config.section("up", UpSettings).worker_ids
        shutil.rmtree(staged := new.path / STAGED_KEYS, ignore_errors=True)
        files = (client_file(staged, worker).name for worker in local)
        shutil.copytree(self.folder.keys, staged, ignore=shutil.ignore_patterns(*files))
        dropped = KeyState(revoked=tuple(key.public for key in state.allowed if key.name in local))
        write_key_state(staged, state.merged(dropped), state)
        if new.keys.exists():
            kept = next(path for n in itertools.count(1) if not (path := new.path / EARLIER_KEYS / str(n)).exists())
            kept.parent.mkdir(exist_ok=True)
            new.keys.rename(kept)
            click.echo(
                f"warning: --after moved {new.keys} to {kept}. Invites made with those keys no longer work.", err=True
            )
        staged.rename(new.keys)


def _refuse_second_successor(folder: RunFolder, new: RunFolder, lineage: Lineage) -> None:
    """Raise UsageError if a run other than `new` has followed that in `folder`, and still exists."""
    if not (note := folder.path / SUCCESSOR_NAME).exists():
        return
    other = RunFolder((folder.path / note.read_text(encoding="utf-8")).resolve())
    if other.path == new.path.resolve() or not (other.config.exists() and (other.store / INDEX_NAME).exists()):
        return
    if query_index(other.path, Lineage.read) == lineage:
        raise UsageError(
            f"The run in {other.path} has already followed {folder.path}, and has the newer invites, revocations "
            f"and privacy ledgers. Use --after {quote(str(other.path))}."
        )


def read_salt(folder: RunFolder) -> bytes:
    path = folder.keys / SALT_NAME
    return path.read_bytes() if path.exists() else b""
