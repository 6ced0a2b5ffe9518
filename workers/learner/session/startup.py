"""Set up a learner's ID, checkpoint folder, log and privacy ledger before it connects."""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

from isles.proto.auth.key_files import read_client_key
from isles.proto.config.loader import variable_name
from isles.proto.observability.logs import Logger, make_logger
from isles.workers.learner.comm.learner_id import acquire_identity
from isles.workers.learner.comm.next_run import NextRun
from isles.workers.learner.comm.run_record import read_status
from isles.workers.learner.environment import worker_settings
from isles.workers.learner.identity import IdentityLock
from isles.workers.learner.privacy.guard import PrivacyGuard
from isles.workers.learner.privacy.ledger_places import ledger_places
from isles.workers.learner.session.options import Options


def lock_identity(options: Options, should_stop: Callable[[], bool]) -> IdentityLock:
    """Return the learner's ID and checkpoint folder. Raises what `acquire_identity` and `NextRun` raise."""

    def enter(folder: Path) -> None:
        # With a store, the built-in trainer has chosen its run.
        if options.connect is None and not (options.hello.store or options.is_alone):
            status = partial(read_status, options.route, options.join_timeout_seconds, should_stop)
            log, settings = options.log or default_log(options.hello.id), worker_settings("follow_any_run")
            NextRun(settings, status, log, keeps_all=bool(options.local_tensors)).enter(folder)

    if options.owns_checkpoint_dir:
        if options.checkpoint_dir is not None:
            enter(options.checkpoint_dir)
        return IdentityLock(options.hello.id, options.checkpoint_dir)
    return acquire_identity(
        options.hello.id,
        options.checkpoint_dir,
        route=options.route if options.connect is None else None,
        region=options.hello.region,
        timeout_seconds=options.join_timeout_seconds,
        should_stop=should_stop,
        on_locked=enter,
    )


def default_log(name: str, level: str = "") -> Logger:
    """Log to the file that the environment names, or else to standard error, where only warnings are worth a line."""
    file = os.environ.get(variable_name("log.file"))
    level = level or os.environ.get(variable_name("log.level"), "")
    if level not in ("debug", "info", "warning", "error"):
        level = "info" if file else "warning"
    return make_logger("worker", name or "worker", file=Path(file) if file else None, level=level)


def open_ledger(options: Options, privacy: PrivacyGuard, identity: IdentityLock, log: Logger) -> None:
    """Open the guard with this site's ledger, and log where that is."""
    key, hello = options.route.key, options.hello
    key_name = "" if key is None or options.connect is not None else read_client_key(key).name
    places = ledger_places(identity, key_name, hello.region, privacy.num_examples, is_named=bool(hello.id))
    places.announce(privacy.open(places), identity.name, log)
