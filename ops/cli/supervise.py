"""`isles supervise`: restart one worker, evaluator or outer until that is hopeless, and keep the broker informed."""

import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Final

import click

from isles.ops.processes.supervise import ProcessSupervisor, Supervised
from isles.proto.client.route import Route
from isles.proto.config.loader import variable_name
from isles.proto.messages import ProcessRole
from isles.proto.observability.logs import identify, make_logger
from isles.proto.transport.address import DEFAULT_BROKER
from isles.workers.learner.settings import EvaluatorSettings, WorkerSettings

ROLES: Final[dict[str, ProcessRole]] = {"worker": "worker", "evaluate": "evaluator", "outer": "outer"}
ROUTE_SETTINGS: Final = ("broker", "relay", "key", "invite", "region")
CONTAINER_VARIABLE: Final = "SUPERVISOR_IN_CONTAINER"
"""The chart sets it to 1. It cannot be detected, because nothing restarts a command in a container's shell."""


def build(name: str) -> click.Command:

    @click.command(name, context_settings={"allow_interspersed_args": False})
    @click.option(
        "--hold",
        is_flag=True,
        help="Wait while the run needs no process, outlast any outage, and follow into the next run.",
    )
    @click.argument("command", nargs=-1, required=True)
    def supervise(*, hold: bool, command: Sequence[str]) -> int:
        """Run `isles worker` (also under torchrun), `isles evaluate` or `isles outer`, and restart it when it fails.

        It is given up after invalid input, a refusal, a lack of memory, or one error three times without progress.
        The broker is told, so that `isles follow` names it. Give the broker and the key as flags or variables.
        """
        return supervisor_of(command).run(holds=hold, is_container=os.environ.get(CONTAINER_VARIABLE) == "1")

    return supervise


def supervisor_of(command: Sequence[str], script_version: Callable[[str], str] | None = None) -> ProcessSupervisor:
    """Create the supervisor of a command line. Raises click.UsageError unless it runs one of `ROLES`."""
    names = [word for program, word in pairwise(command) if os.path.basename(program) == "isles" and word in ROLES]
    if not names:
        raise click.UsageError("COMMAND must contain `isles worker`, `isles evaluate` or `isles outer`")
    role = ROLES[names[0]]
    process = _with_route(Supervised(command, role, script_version=script_version))
    return ProcessSupervisor(process, identify(make_logger("supervisor", role), region=process.region))


def _with_route(process: Supervised) -> Supervised:
    """Read only the settings that lead to the broker, so that a mistake in any other one can be reported."""
    words = [part for word in process.command for part in (word.split("=", 1) if word.startswith("--") else [word])]
    flags, model = dict(pairwise(words)), WorkerSettings if process.role == "worker" else EvaluatorSettings
    given = {
        name: value
        for name in ROUTE_SETTINGS
        if (value := flags.get(f"--{name}") or os.environ.get(variable_name(f"{process.role}.{name}")))
    }
    if process.role == "outer":
        key = Path(given["key"]) if "key" in given else None
        return replace(process, route=Route(given.get("broker", DEFAULT_BROKER), key))
    if "broker" in given:  # its relay may still be starting
        given.pop("relay", None)
    try:
        settings = model.model_validate(given)
    except ValueError:
        return process
    return replace(process, route=settings.route, region=getattr(settings, "region", process.region))
