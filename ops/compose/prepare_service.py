"""The steps of the Compose service `prepare`, on which all services of a run wait."""

import os
from functools import partial
from pathlib import Path

from isles.brokers.store.places import parse_place
from isles.ops.compose import mounts
from isles.ops.compose.inputs import PLACE, SELINUX_REMEDY, USER, check_data_dir
from isles.ops.compose.next_run import RunVolumes
from isles.ops.compose.prepare import prepare_next, prepare_run, read_run, stated_settings
from isles.ops.compose.results import SHARED_UMASK
from isles.ops.compose.share import Share
from isles.ops.follow.event_command import parse_command
from isles.proto.config.loader import variable_name
from isles.proto.errors import UsageError
from isles.proto.observability.logs import Logger
lazy from isles.ops.compose.requirements import install, remove_unused
lazy from isles.ops.compose.script_worker import script_files


def prepare_start(logger: Logger) -> None:
    """Check the inputs, install the requirements, begin the run of NEXT_RUN, and apply the settings to the run."""
    os.umask(SHARED_UMASK)
    share = Share.read(mounts.KEYS_DIR)
    store = parse_place(os.environ.get(variable_name("broker.index")) or str(mounts.STORE_DIR))
    try:
        for program in share.words:  # here, because a follower that refused it would only restart
            parse_command(program)
        check_data_dir(mounts.DATA_DIR)
        if share.script is not None and share.script.requirements:  # here, so that `up` fails and nothing moves
            install(share.script.requirements, mounts.ENVIRONMENTS_DIR, script_files().work, logger)
        name = os.environ.get("NEXT_RUN")
        local = store if isinstance(store, Path) else mounts.STORE_DIR
        volumes = RunVolumes(local, mounts.LAST_SETTINGS, mounts.RESULT_DIR, mounts.SAVED_DIR, logger)
        if isinstance(store, Path):
            volumes.complete()
            if name:
                prepare = partial(prepare_next, share, logger=logger, input_dir=mounts.input_folder())
                volumes.start_next(name, stated_settings(share), prepare)
        elif name:
            raise UsageError("NEXT_RUN cannot move a run in PostgreSQL. Stop it, and set another COMPOSE_PROJECT_NAME.")
        if read_run(store)[0] is None:  # its follower will set older results aside
            volumes.check_staying(stated_settings(share))
        prepare_run(share, store, mounts.LAST_SETTINGS, logger, mounts.input_folder())
    except UsageError as error:
        if os.access(mounts.INPUT_DIR, os.X_OK) or PLACE in str(error):
            raise
        cause = f"User {USER} cannot enter {PLACE}, and so finds no local file. Run `chmod o+x .` there"
        raise UsageError(f"{cause}. {SELINUX_REMEDY} The start failed with: {error}") from error
    remove_unused(mounts.ENVIRONMENTS_DIR)
    if share.clone is not None:
        share.clone.claim(mounts.OWNER_FILE)
