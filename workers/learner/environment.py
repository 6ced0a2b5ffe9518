"""Defaults for the arguments of `Learner`, read from the environment variables of `isles worker`.

A variable is read only if its argument was omitted, so an unrelated or overridden one cannot cause an error.
"""

import math
import os
from enum import Enum
from pathlib import Path
from typing import Final

from pydantic import BaseModel

from isles.proto.auth.invites import apply_invite, gives_addresses
from isles.proto.client.route import Route
from isles.proto.config.loader import resolve, variable_name
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ConfigError
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.settings import WorkerSettings


class FromEnv(Enum):
    """Marks an omitted argument, as opposed to an explicit None."""

    FROM_ENV = "FROM_ENV"

    def __repr__(self) -> str:
        return self.name


FROM_ENV: Final[FromEnv] = FromEnv.FROM_ENV


def worker_settings(*fields: str) -> WorkerSettings:
    """Return worker settings with only `fields` read from the environment. Raises ConfigError for invalid values."""
    return _read("worker", WorkerSettings, *fields)


def resolve_connection(
    invite: Path | str | FromEnv | None,
    broker: str | Route | FromEnv,
    key: Path | FromEnv | None,
    region: str | FromEnv,
) -> tuple[Route, str]:
    """Return the route and the region. Precedence: other arguments, `invite`, other variables, the invite variable."""
    arguments = {"broker": broker, "key": key, "region": region}
    given = {name: value for name, value in arguments.items() if not isinstance(value, FromEnv)}
    if isinstance(invite, FromEnv):
        is_complete = isinstance(broker, Route) or {"broker", "key"} <= given.keys()
        invite = None if is_complete else os.environ.get(variable_name("worker.invite"))
        if invite:
            omitted = (arguments.keys() - given.keys()) | (set() if "broker" in given else {"relay"})
            given |= worker_settings(*omitted).model_dump(exclude_unset=True)
    if not invite:
        return resolve_route(broker, key), worker_settings("region").region if isinstance(region, FromEnv) else region
    if isinstance(broker, Route):
        raise ConfigError(f"The invite {invite} and a Route both give addresses and a key. Pass only one of them.")
    given["invite"] = invite
    found = apply_invite(given)
    route = Route(found["broker"], found["key"], found.get("relay"), follows_invite=gives_addresses(given))
    return route, found["region"]


def resolve_route(broker: str | Route | FromEnv, key: Path | FromEnv | None) -> Route:
    """Build the route. An explicit broker also overrides the environment's relay, which may serve another run."""
    if isinstance(broker, Route):
        return broker
    key_file = worker_settings("key").key if isinstance(key, FromEnv) else key
    if not isinstance(broker, FromEnv):
        return Route(broker, key_file)
    route = worker_settings("broker", "relay").route
    return Route(route.broker, key_file, route.relay)


def resolve_broker_timeout(seconds: float | FromEnv) -> float:
    """Return the limit on training without a broker, which is infinite for 0. Raises ConfigError if it is invalid."""
    if isinstance(seconds, FromEnv):
        seconds = worker_settings("broker_timeout_seconds").broker_timeout_seconds
    if seconds < 0 or math.isnan(seconds):
        raise ConfigError(f"broker_timeout_seconds = {seconds:g} is invalid. Use seconds, or 0 for no limit.")
    return seconds or math.inf


def default_budget() -> Budget | None:
    """Return the environment's budget, or None if it sets neither tokens nor rounds."""
    settings = _read("run", RunSettings, "tokens", "rounds")
    return settings.budget if settings.model_fields_set else None


def default_sync() -> SyncSettings:
    """Return the environment's sync settings. Raises ConfigError for an invalid or unknown one."""
    prefix = variable_name("sync.")
    return _read("sync", SyncSettings, *(name.removeprefix(prefix) for name in os.environ if name.startswith(prefix)))


def default_seed() -> int:
    """Return the environment's seed, or else 1."""
    return _read("run", RunSettings, "seed").seed


def default_run() -> str:
    """Return the environment's run name, or an empty string if it sets none."""
    settings = _read("run", RunSettings, "id")
    return settings.id if settings.model_fields_set else ""


def _read[Settings: BaseModel](section: str, model: type[Settings], *fields: str) -> Settings:
    names = [variable_name(f"{section}.{field}") for field in fields]
    variables = {name: os.environ[name] for name in names if os.environ.get(name)}  # Compose passes unset as empty
    return resolve({section: model}, environment=variables).section(section, model)
