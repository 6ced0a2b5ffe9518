"""The Compose service `keys`: check `.env` and FLAGS, and give each other service its share."""

import os

import click

from isles.ops.compose import mounts
from isles.ops.compose.env import (
    ENV_FILE,
    dropped_text,
    emptied_regions,
    forwarded_values,
    given_variables,
    hide_file,
    unused_variables,
)
from isles.ops.compose.flags import Flags, parse_flags
from isles.ops.compose.forms import forms_of
from isles.ops.compose.inputs import USER, as_user, check_data_dir, check_local, inputs_of
from isles.ops.compose.links import InputLinks, set_link
from isles.ops.compose.owner import Clone, compose_command, project_name
from isles.ops.compose.share import Setting, Share
from isles.ops.compose.slots import declared_workers
from isles.proto.errors import IslesError
from isles.proto.observability.logs import Logger
from isles.proto.runtime.advice import Forms, shown_with
lazy from isles.ops.compose.plan import share_of_plan
lazy from isles.ops.compose.region import Region
lazy from isles.ops.compose.results import share_folder
lazy from isles.workers.trainer.training.run_task import task_kind


def deliver_flags(logger: Logger, own_region: Region | None = None) -> None:
    """Check `.env` and FLAGS before any other service starts, and write each service's share."""
    clone, given = Clone.at(mounts.PROJECT_DIR), given_variables(mounts.PROJECT_DIR)
    compose = compose_command(project_name())
    clone.check_owns(mounts.OWNER_FILE)
    hide_file(mounts.INPUT_DIR / ENV_FILE, mounts.ENV_MASK)
    for name, text in dropped_text(mounts.PROJECT_DIR):
        logger.warning("settings.ignored", keys=[name], text=text)
    flags = _read_flags(given, logger)
    _link_data(clone, logger, has_script=flags.script is not None)
    if own_region is None and flags.script is not None and not declared_workers():
        text = "No worker here can create a script's run. Add `--set worker.await_run=false` to one region's FLAGS."
        logger.warning("run.awaited", seconds=0.0, text=text)
    if own_region is not None:  # which has no service `prepare`
        _check_inputs(flags, own_region)
    shares = {folder: flags.share_of(folder.name) for folder in mounts.KEYS_DIR.iterdir()}
    emptied = {region for region, count in _region_counts().items() if count == "0"}
    emptied |= emptied_regions(mounts.PROJECT_DIR)
    for folder, share in shares.items():
        share.clone = clone if folder.name == "prepare" else None
        share.is_home = own_region is None
        share.is_unused = folder.name in {f"relay-{region}" for region in emptied}
        if own_region is not None:
            own_region.complete(folder, share)
        elif folder.name.startswith("worker-"):
            share.settings.append(Setting("worker.follow_any_run", "true", "the machine that defines the run"))
        share.replicas = os.environ.get("REPLICAS", "")
        share.forms = forms_of(folder.name, share, given, compose)
        share.write(folder)
    if os.geteuid() == 0 and mounts.RESULT_DIR.is_dir() and (own_region is None or flags.script is not None):
        share_folder(mounts.RESULT_DIR, mounts.PROJECT_DIR, USER, os.environ.get("RESULT_DIR", "RESULT_DIR"))


def deliver_region(logger: Logger) -> None:
    """Do the work of the service `keys` on a region's own machine."""
    region = Region.read(mounts.PROJECT_DIR)
    hide_file(mounts.INPUT_DIR / region.file_name, mounts.INVITE_MASK)
    logger.info("keys.delivered", num_keys=len(region.keys), actions=region.deliver(mounts.KEYS_DIR, USER))
    os.environ["REGIONS"] = f"{region.invite.region}={declared_workers()}"
    deliver_flags(logger, region)


def deliver_plan(logger: Logger) -> None:
    """Do for the service `plan` what `keys` does for the workers, which would reach those of a running run."""
    hide_file(mounts.INPUT_DIR / ENV_FILE, mounts.ENV_MASK)
    _link_data(Clone.at(mounts.PROJECT_DIR), logger, has_script=True)
    try:
        share = share_of_plan(_read_flags(given_variables(mounts.PROJECT_DIR), logger))
    except (IslesError, click.ClickException) as error:  # `docker compose run` shows nothing of a dependency's output
        share = Share(refusal=f"FLAGS: {error.format_message() if isinstance(error, click.ClickException) else error}")
    share.write(mounts.KEYS_DIR)


def claim(_logger: Logger) -> None:
    """Give the run in the volumes to this clone."""
    Clone.at(mounts.PROJECT_DIR).claim(mounts.OWNER_FILE)
    click.echo("The run now belongs to this clone. Resume it with its settings and `docker compose up --detach`.")


def _read_flags(given: dict[str, str], logger: Logger) -> Flags:
    """Parse FLAGS, add the values of `--forward-env`, and name the variables in `.env` that nothing reads."""
    regions = {region: int(count or 0) for region, count in _region_counts().items()}
    forwarded = None
    try:
        with shown_with(Forms(sources=given)):  # this service has no share
            flags = parse_flags(os.environ.get("FLAGS", ""), regions)
        if flags.script is not None:
            forwarded = flags.forwarded
            flags.script.variables = forwarded_values(mounts.PROJECT_DIR, forwarded)
        return flags
    finally:  # a misspelt name may be the cause of an error
        for name, remedy in unused_variables(mounts.PROJECT_DIR, forwarded).items():
            logger.warning("settings.ignored", keys=[name], text=f"{name} in .env has no effect. {remedy}.")


def _region_counts() -> dict[str, str]:
    """Return each region's number of workers from REGIONS. It is empty if the user has not set it."""
    return dict(entry.split("=") for entry in os.environ["REGIONS"].split())


def _check_inputs(flags: Flags, region: Region) -> None:
    variables = dict(os.environ)
    flags.share_of(f"worker-{region.invite.region}").apply(variables)
    is_built_in = task_kind(flags.config).is_built_in
    with as_user():
        inputs = [*inputs_of(variables), *flags.script_inputs]
        check_data_dir(mounts.DATA_DIR)
        check_local(inputs, mounts.input_folder(), is_thorough=True, is_built_in=is_built_in)


def _link_data(clone: Clone, logger: Logger, *, has_script: bool) -> None:
    """Write `INPUT_VIEW`. The built-in worker checks the files that it is given, and so needs no other warning."""
    links = InputLinks.of(os.environ, clone.path, mounts.INPUT_DIR, mounts.DATA_DIR)
    if (text := links.place_data(mounts.DATA_PLACE)) and has_script:
        logger.warning("input.unreachable", text=text)
    if not has_script and links.data is None:
        set_link(mounts.INPUT_VIEW, links.inputs.inside)
        return
    for text in links.write_view(mounts.INPUT_VIEW):
        logger.warning("input.unreachable", text=text)
