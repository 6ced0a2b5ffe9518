"""Decide where a learner's ID comes from: the user, the broker or the host name."""

import socket
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path

from isles.proto.auth.key_files import read_client_key
from isles.proto.client.route import Route
from isles.workers.learner.comm.run_record import requesting_id
from isles.workers.learner.identity import Identity, IdentityLock, Owner, lock_assigned_id, lock_learner_id


def acquire_identity(
    name: str,
    checkpoint_dir: Path | None,
    *,
    route: Route | None,
    region: str,
    timeout_seconds: float,
    should_stop: Callable[[], bool],
    on_locked: Callable[[Path], None] = lambda _: None,
) -> IdentityLock:
    """Choose the learner ID, and lock it together with its subfolder of `checkpoint_dir`.

    Args:
        name: The ID that the user chose. If it is empty, the broker assigns one if `route` has a key. Otherwise the ID
            is derived from the host name.
        checkpoint_dir: The folder that the learners of this machine share, or None.
        route: The route to the broker, or None if the broker cannot be asked.
        region: The region to report to the broker.
        timeout_seconds: Longest wait for the broker.
        should_stop: Polled during that wait.
        on_locked: Called with the locked subfolder, before anything in it is read.

    Raises:
        ConfigError: If the key file is unusable.
        UsageError: If another process holds the ID, or the folder is unusable.
        UnreachableError: On timeout or a stop request.
        RefusedError: If the broker assigns no ID.
    """
    if name or route is None or route.key is None:
        with ExitStack() as stack:
            lock = stack.enter_context(lock_learner_id(name, checkpoint_dir, host=socket.gethostname()))
            if lock.folder is not None:
                on_locked(lock.folder)
            stack.pop_all()
        return lock

    def ask(incarnation: str) -> AbstractContextManager[Identity]:
        return requesting_id(route, region, timeout_seconds, incarnation=incarnation, should_stop=should_stop)

    return lock_assigned_id(
        checkpoint_dir, ask, Owner(key_name=read_client_key(route.key).name, region=region), on_locked
    )
