"""Wait for the processes of a killed launcher, which take some seconds to save their work and exit."""

import time
from typing import Final

import click

from isles.brokers.store.local.lease import remote_holder
from isles.brokers.store.local.lock import StoreLock
from isles.ops.run_dir import RunFolder
from isles.proto.runtime.file_locks import WORKER_LOCK, is_locked

EXIT_SECONDS: Final = 30.0
"""Orphans get 5 s to stop, and may then have much memory to free. A process that stays longer is probably no orphan."""
POLL_SECONDS: Final = 0.1


def await_orphans(folder: RunFolder) -> None:
    """Wait until the stores and checkpoint folders are free, if the last start wrote no summary.

    After the timeout, the process that needs a lock reports that it is taken. Raises StoreLockedError if the last
    start still runs on another machine, whose locks this one may not see.
    """
    if folder.summary.exists() or not (state := folder.read_state()).num_starts:
        return
    stores = [folder.store, *map(folder.relay_store, state.relays)]
    locks = [*(store / "lock" for store in stores), *folder.workers.glob(f"*/{WORKER_LOCK}")]
    if any(map(is_locked, locks)):
        click.echo(f"Waiting for the processes of the last start in {folder.path} to end.", err=True)
    deadline = time.monotonic() + EXIT_SECONDS
    while any(map(is_locked, locks)) and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
    for store in filter(remote_holder, stores):
        StoreLock(store).release()
