"""Settings of the operator tools, and the registry of all settings sections."""

import re
from pathlib import Path
from typing import Annotated, Final, Literal, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, WithJsonSchema, model_validator

from isles.proto.config.settings import CustomTaskSettings
from isles.proto.config.traits import Flag, Trait, names_with
from isles.proto.run.ids import is_name
from isles.proto.run.record import NotNegative
lazy from isles.brokers.settings import BrokerSettings
lazy from isles.outer.settings import OuterSettings
lazy from isles.proto.config.settings import RunSettings
lazy from isles.proto.run.record import SyncSettings
lazy from isles.workers.learner.settings import EvaluatorSettings, WorkerSettings
lazy from isles.workers.trainer.tasks.settings import TaskSettings

WORKERS_MAX: Final = 256
"""Most workers on one machine. A larger count is probably a typo."""

OUTERS_MAX: Final = 16
"""Most outers on one machine. Each uses all cores, so a few are enough."""


Text = Annotated[str, Field(max_length=65_536)]
WorkerCounts = Annotated[
    str,
    Field(max_length=4096),
    BeforeValidator(str),  # `workers = 4` in a TOML file
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "integer", "title": "N", "description": "a number of workers"},
                {"type": "string", "title": "REGION=N,...", "description": "a number per region such as us=2,eu=2"},
            ]
        }
    ),
]


class LogSettings(BaseModel):
    """Log level and destination."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    level: Annotated[Literal["debug", "info", "warning", "error"], Flag("--log-level")] = Field(
        default="info", description="minimum level of logged events"
    )
    file: Annotated[Path | None, Flag("--log-file"), Trait.LOCAL] = Field(
        default=None, description="append JSON lines to this file instead of logging to standard error"
    )


class OperatorSettings(BaseModel):
    """Settings of the commands that query a broker."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    key: Path | None = Field(
        default=None, description="operator key file from `isles keys`; omit it for a broker without keys"
    )


class UpSettings(BaseModel):
    """Settings of `isles up`, which runs all processes on one machine, or the workers on SSH hosts."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    run_dir: Path = Field(default=Path("runs/demo"), description="folder for settings, logs, store, model and summary")
    workers: WorkerCounts = Field(
        default="us=2,eu=2",
        description="number of workers, in total (4) or per region (us=2,eu=2); with GPUs, the default is their number "
        "divided by the ranks",
    )
    ranks: Annotated[int, Field(ge=1, le=WORKERS_MAX)] = Field(
        default=1, description="processes per worker, each with its own GPU"
    )
    parallel: Literal["ddp", "fsdp"] = Field(default="ddp", description="replicate or shard the model over the ranks")
    outers: Annotated[int, Field(ge=1, le=OUTERS_MAX)] = Field(
        default=1, description="number of outers; they divide the fragments, and take over from one that fails"
    )
    stall_seconds: NotNegative = Field(
        default=900.0,
        description="stop the run after this many seconds without a committed round, or after a third of that if "
        "it has not started and no process is loading or uploading the model; at least three automatic sync intervals; "
        "paused while no worker is live and another machine can join; also how long a script may do nothing "
        "after it has left a finished run; 0 disables the check",
    )
    drain_seconds: NotNegative = Field(
        default=60.0, description="seconds that a stopping process may make no progress before it is killed"
    )
    relays: bool = Field(
        default=False,
        description="connect each region's workers to the broker through a relay; needs the `relay` extra",
    )
    has_evaluator: Annotated[bool, Flag("--evaluator")] = Field(
        default=True, description="run an evaluator that validates the global parameters"
    )
    hosts: Text = Field(
        default="",
        description="train on SSH hosts: [REGION=][USER@]HOST[:PORT][/GPUS],... or @FILE",
    )
    copy_paths: Annotated[Text, Flag("--copy"), Trait.NEEDS_HOSTS] = Field(
        default="", description="further files, folders or globs to copy to the hosts, separated by commas"
    )
    requirements: Annotated[Text, Trait.PATH, Trait.NEEDS_HOSTS] = Field(
        default="", description="requirements file with further packages for the hosts"
    )
    forward_env: Annotated[Text, Trait.NEEDS_HOSTS] = Field(
        default="",
        description="names of variables, such as HF_TOKEN, for the workers on the hosts, or a script under Compose",
    )
    torch_source: Annotated[Text, Trait.PATH, Trait.NEEDS_HOSTS] = Field(
        default="",
        description="index URL or local folder of wheels with torch for the hosts; if empty, uv chooses by driver",
    )
    host_python: Annotated[Text, Trait.NEEDS_HOSTS] = Field(
        default="", description="a Python on the hosts that already has torch and the other packages; skips installing"
    )
    host_dir: Annotated[Text, Trait.NEEDS_HOSTS] = Field(
        default="", description="folder on the hosts in which isles keeps its folder `isles`; if empty, ~/.cache"
    )
    ssh_config: Annotated[Text, Trait.PATH, Trait.NEEDS_HOSTS] = Field(
        default="", description="ssh config file to use instead of the user's"
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        if not self.worker_ids and not self.hosts:
            raise ValueError(
                f"up.workers = {self.workers!r:.200}: one machine takes from 1 to {WORKERS_MAX} workers in all, or 0 "
                "with --hosts"
            )
        if twice := set(self.relay_names.values()) & self.worker_ids.keys():
            raise ValueError(
                f"up.workers = {self.workers!r:.200}: {min(twice)} would be both a worker and a relay; give that "
                "region another name, or leave relays out"
            )
        return self

    @property
    def outer_names(self) -> tuple[str, ...]:
        """Outer names in order: outer, outer-2 and so on."""
        return ("outer", *(f"outer-{number}" for number in range(2, self.outers + 1)))

    @property
    def relay_names(self) -> dict[str, str]:
        """Region -> relay, in order: us -> relay-us; none in a run without relays."""
        regions = dict.fromkeys(self.worker_ids.values()) if self.relays else {}
        return {region: f"relay-{region}" for region in regions}

    @property
    def regions(self) -> dict[str, str]:
        """Process name -> region, for workers and then relays."""
        return {**self.worker_ids, **{relay: region for region, relay in self.relay_names.items()}}

    @property
    def worker_ids(self) -> dict[str, str]:
        """Worker id -> region, in order: us-0, us-1, eu-0."""
        return {f"{region}-{n}": region for region, count in parse_workers(self.workers).items() for n in range(count)}


HOST_SETTINGS: Final = names_with(UpSettings, Trait.NEEDS_HOSTS)
"""The `up` settings that apply only with `hosts`."""


def parse_workers(text: str) -> dict[str, int]:
    """Parse `us=2,eu=2` into workers per region; a bare number means the region `local`. Raises ValueError."""
    counts: dict[str, int] = {}
    for part in [f"local={text}"] if text.strip().isdecimal() else text.lower().split(","):
        match = re.fullmatch(r"\s*([^=\s]+)\s*=\s*(\d{1,6})\s*", part)
        if match is None or not is_name(match[1]) or len(match[1]) > 48:
            raise ValueError(
                f"up.workers = {text!r:.200}: write it as region=count,region=count (us=2,eu=2) or as a number"
            )
        if match[1] in counts:
            raise ValueError(f"up.workers = {text!r:.200} names the region {match[1]} twice: add the counts up")
        counts[match[1]] = int(match[2])
    if sum(counts.values()) > WORKERS_MAX:
        raise ValueError(f"up.workers = {text!r:.200}: one machine takes from 1 to {WORKERS_MAX} workers in all")
    return {region: count for region, count in counts.items() if count}


def section_models(*, has_own_task: bool = False) -> dict[str, type[BaseModel]]:
    """Return the model of every section. With a custom task, `task` accepts any key and the task validates it."""
    return {
        "run": RunSettings,
        "sync": SyncSettings,
        "task": CustomTaskSettings if has_own_task else TaskSettings,
        "worker": WorkerSettings,
        "evaluator": EvaluatorSettings,
        "outer": OuterSettings,
        "broker": BrokerSettings,
        "operator": OperatorSettings,
        "up": UpSettings,
        "log": LogSettings,
    }
