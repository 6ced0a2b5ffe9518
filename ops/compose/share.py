"""The part of FLAGS that one Compose service gets. The service `keys` writes it into that service's private volume."""

import json
from collections.abc import MutableMapping
from pathlib import Path
from typing import Final, NamedTuple

from pydantic import BaseModel, Field

from isles.ops.advice import SHARE_NAME
from isles.ops.compose.owner import Clone
from isles.proto.config.loader import FORMER_KEYS, variable_name
from isles.proto.runtime.advice import Forms
from isles.proto.runtime.atomic_files import atomic_write

FILE_NAME: Final = SHARE_NAME
SCRIPT_PREFIX: Final = "script."
"""Among the settings of the last start, it marks the digests of a script."""


class Setting(NamedTuple):
    """One setting, as the text of a variable."""

    key: str
    value: str
    source: str
    replaces: str = ""
    """The value that the compose file gives to all services, such as that of DATA."""


class Script(BaseModel):
    """The user's own worker. A service that does not run it gets only the parts that it needs."""

    command: list[str] = []
    requirements: str = ""
    variables: dict[str, str] = Field(default={}, repr=False)
    """The variables of `--forward-env`, with their values from `.env`."""
    digests: dict[str, str] = {}
    """Digests of the command, and of the files that it names, at the last `docker compose up`."""


class Share(BaseModel):
    """The settings and command-line flags that one service gets from FLAGS."""

    settings: list[Setting] = []
    words: list[str] = []
    """Flags of the service's command that are not settings. For `prepare`, the program of `--on-event`."""
    script: Script | None = None
    """For the workers, the evaluator and `prepare`: the command after `--`."""
    defining_data: str | None = None
    """With private data, if this service must not start the run with any other: the data that defines the labels."""
    inputs: list[tuple[str, str]] = []
    """For `prepare`: the inputs that only single regions have."""
    patience: int | None = None
    """For `prepare`: the broker's early-stopping patience, which may reopen the run."""
    clone: Clone | None = None
    """For `prepare`: the clone that owns the run once this start has succeeded."""
    is_home: bool = False
    """The service is in the broker's own project."""
    is_unused: bool = False
    """For a relay: its region is set to have no workers."""
    replicas: str = ""
    """The variable REPLICAS of the service `keys`. If the workers had it, Compose would replace them all to add one."""
    forms: Forms = Forms()
    """How this service's messages name commands and variables."""
    worker_devices: list[str] = []
    """The device setting of each region on this machine, in the order of the variable REPLICAS."""
    evaluator_device: str = "auto"
    """Empty on a machine without an evaluator."""

    refusal: str = ""
    """For `plan`: why FLAGS cannot be used."""
    new_run: list[Setting] | None = None
    """For `prepare` on a machine without workers: the settings of a first worker and its broker, to create the run."""

    @classmethod
    def read(cls, folder: Path) -> Share:
        """Read the share in a folder. It is empty if there is none, as in a container started without Compose."""
        path = folder / FILE_NAME
        share = cls.model_validate_json(path.read_bytes()) if path.is_file() else cls()
        for settings in (share.settings, share.new_run or []):  # `run --no-deps` reads what the last release wrote
            settings[:] = [one._replace(key=FORMER_KEYS.get(one.key, one.key)) for one in settings]
        return share

    def write(self, folder: Path) -> None:
        atomic_write(folder / FILE_NAME, self.model_dump_json(), mode=0o644)

    def apply(self, environment: MutableMapping[str, str]) -> list[str]:
        """Set the variables. Return the keys for which the service has its own value, which it keeps."""
        kept = []
        for one in self.settings:
            variable = variable_name(one.key)
            if environment.get(variable, "") in ("", one.replaces, one.value):
                environment[variable] = one.value
            else:
                kept.append(one.key)
        if self.defining_data not in (None, environment.get(variable_name("task.data"), "")):
            environment.setdefault(variable_name("worker.await_run"), "true")
        return kept


def read_last_settings(path: Path) -> dict[str, str] | None:
    """Return the settings that the service `prepare` kept at the last start, or None if it kept none."""
    if not path.exists():
        return None
    return {FORMER_KEYS.get(key, key): value for key, value in json.loads(path.read_bytes()).items()}
