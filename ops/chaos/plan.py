"""Fault plans: schema, validation and random generation. Performs no I/O.

A plan is a TOML file with one `[[fault]]` table per fault. `kind` selects the fault, `process`, `role` or `region` its
target, and `seconds` its duration. `at` counts seconds from when every worker has contributed (at most two minutes
after the first round), or from the start of `isles chaos`.
"""

from collections.abc import Iterable, Sequence
from typing import Annotated, Any, Final, Literal, Protocol, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from isles.proto.errors import ConfigError, place_of, shown
from isles.proto.run.ids import NAME_LENGTH_MAX, is_name

Kind = Literal[
    "kill", "kill-all", "freeze", "delay", "rate", "blackhole", "refuse", "reset", "cut", "disk-full", "disk-lost",
    "corrupt"
]  # fmt: skip
Role = Literal["broker", "relay", "outer", "evaluator", "worker"]

KINDS: Final[dict[Kind, str]] = {
    "kill": "SIGKILL for one process",
    "kill-all": "SIGKILL for all processes of the run at once",
    "freeze": "SIGSTOP for one process, SIGCONT after `seconds`",
    "delay": "traffic between a worker or relay and its broker is delayed by `delay_seconds` each way for `seconds`",
    "rate": "the connections of a worker or relay carry at most `bytes_per_second` each way for `seconds`",
    "blackhole": "the connections of a worker or relay stay open but carry nothing for `seconds`",
    "refuse": "the connections of a worker or relay are cut, and new ones refused for `seconds`",
    "reset": "the connections of a worker or relay are reset, once",
    "cut": "nothing passes between one region and the broker for `seconds`",
    "disk-full": "the broker's disk is full for `seconds`",
    "disk-lost": "a relay is killed and restarts with an empty disk",
    "corrupt": "one bit of a stored payload is flipped",
}
"""Help text for each kind of fault."""

NETWORK_KINDS: Final = frozenset[Kind]({"delay", "rate", "blackhole", "refuse", "reset", "cut"})
"""Faults injected by a proxy between the broker and its clients."""
MOMENTARY_KINDS: Final = frozenset[Kind]({"kill", "kill-all", "reset", "disk-lost", "corrupt"})
"""Faults without a duration."""
WIDE_KINDS: Final = frozenset[Kind]({"kill-all", "disk-full", "corrupt"})
"""Faults that affect the whole run and take no target."""
NETWORK_ROLES: Final[tuple[Role, ...]] = ("worker", "relay")
"""Roles that network faults can target."""

FAULTS_MAX: Final = 100_000
"""Maximum faults per plan: more than one per second for a day."""
SECONDS_MAX: Final = 86_400.0
RANDOM_SECONDS: Final = 15.0
"""Default fault duration. It exceeds the leases of a learner (10 s) and an outer (3 s)."""
RANDOM_KINDS: Final[tuple[Kind, ...]] = ("kill", "freeze")
"""Default random kinds for a run that is already running. They need no proxies and no dedicated disk."""
RANDOM_KINDS_WITH_LINKS: Final[tuple[Kind, ...]] = (
    "kill", "kill", "kill", "kill", "freeze", "freeze", "freeze", "delay", "rate", "blackhole", "refuse", "reset",
    "cut", "disk-lost"
)  # fmt: skip
"""Default random kinds for `isles up`: faults that only cost time, weighted towards kills.

The others are opt-in: kill-all and disk-full hit every process at once, and corrupt may destroy essential data.
"""
RANDOM_ROLES: Final[tuple[Role, ...]] = ("worker", "worker", "worker", "outer", "broker", "evaluator", "relay")
"""Targets of random faults, weighted towards workers because they outnumber all other processes."""
DELAY_SECONDS: Final = 0.2
"""Default delay: about a round trip to the other side of the world."""
BYTES_PER_SECOND: Final = 64 << 10
"""Default rate limit: a poor link of 64 KiB/s."""

_Seconds = Annotated[float, Field(ge=0, le=SECONDS_MAX, allow_inf_nan=False)]
_NAME = Annotated[str, Field(max_length=NAME_LENGTH_MAX)]


class RandomSource(Protocol):
    """Source of randomness, such as a seeded `random.Random`."""

    def choice[T](self, options: Sequence[T], /) -> T: ...
    def uniform(self, low: float, high: float, /) -> float: ...


class Fault(BaseModel):
    """One entry of a plan."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    at: _Seconds = Field(description="start time, in seconds after the plan starts")
    kind: Kind = Field(description="kind of fault")
    process: _NAME = Field(default="", description="name of the target process, such as us-0")
    role: Role | None = Field(
        default=None, description="target a random process of this role; for outers, the lease holder"
    )
    region: _NAME = Field(default="", description="for network faults: target all links from this region to the broker")
    seconds: _Seconds = Field(default=RANDOM_SECONDS, description="duration in seconds")
    delay_seconds: Annotated[float, Field(gt=0, le=60, allow_inf_nan=False)] = Field(
        default=DELAY_SECONDS, description="for delay: added latency in seconds, each way"
    )
    bytes_per_second: Annotated[int, Field(ge=1, le=1 << 40)] = Field(
        default=BYTES_PER_SECOND, description="for rate: bytes per second of one connection, each way"
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        named = [name for name in ("process", "role", "region") if getattr(self, name)]
        if self.kind in WIDE_KINDS and named:
            raise ValueError(f"{self.kind} affects the whole run. Remove {named[0]}.")
        if len(named) > 1:
            raise ValueError(f"both a {named[0]} and a {named[1]} are set. Keep only one.")
        if self.kind == "cut" and not self.region:
            raise ValueError('cut needs a region, such as region = "us".')
        if self.region and self.kind not in NETWORK_KINDS:
            raise ValueError(f"{self.kind} targets one process. Set process or role instead of region.")
        if self.kind in NETWORK_KINDS and self.role not in (None, *NETWORK_ROLES):
            raise ValueError(f"{self.kind} is a network fault, so role can only be worker or relay.")
        if self.kind == "disk-lost" and self.role not in (None, "relay"):
            raise ValueError(f"{self.kind} targets relays, so role can only be relay.")
        for name in (self.process, self.region):
            if name and not is_name(name):
                raise ValueError(f"{name!r} is not a valid process or region name.")
        stated = self.model_fields_set
        if "seconds" in stated and self.kind in MOMENTARY_KINDS:
            raise ValueError(f"{self.kind} has no duration. Remove seconds.")
        for setting, kind in (("delay_seconds", "delay"), ("bytes_per_second", "rate")):
            if setting in stated and self.kind != kind:
                raise ValueError(f"{setting} belongs to the kind {kind}, not to {self.kind}")
        return self

    @property
    def ends_at(self) -> float:
        """End time in seconds after the plan starts."""
        return self.at if self.kind in MOMENTARY_KINDS else self.at + self.seconds

    @property
    def description(self) -> str:
        """One-line description: time, kind, target and duration."""
        target = self.process or (f"a process of the role {self.role}" if self.role else "")
        target = target or (f"region {self.region}" if self.region else "")
        any_target = "some relay" if self.kind == "disk-lost" else "some process"
        target = target or ("the run" if self.kind in WIDE_KINDS else any_target)
        duration = "" if self.kind in MOMENTARY_KINDS else f" for {self.seconds:g} s"
        return f"{self.at:g} s: {self.kind} {target}{duration}"


class Plan(BaseModel):
    """The faults of a chaos run and the seed for their random choices."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    seed: Annotated[int, Field(ge=0, lt=2**63)] = Field(
        default=0, description="random seed for choosing among matching processes"
    )
    fault: Annotated[tuple[Fault, ...], Field(max_length=FAULTS_MAX)] = Field(
        default=(), description="the faults, in any order"
    )

    @property
    def has_network_faults(self) -> bool:
        """Whether the plan needs proxies in front of the broker."""
        return any(fault.kind in NETWORK_KINDS for fault in self.fault)

    @property
    def ends_at(self) -> float:
        """End time of the last fault, in seconds after the plan starts."""
        return max((fault.ends_at for fault in self.fault), default=0.0)


class RandomPlan(BaseModel):
    """Parameters for generating a random plan."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    seed: Annotated[int, Field(ge=0, lt=2**63)] = 0
    every_seconds: Annotated[float, Field(gt=0, le=SECONDS_MAX, allow_inf_nan=False)] = 10.0
    for_seconds: Annotated[float, Field(gt=0, le=SECONDS_MAX, allow_inf_nan=False)] = 120.0
    kinds: tuple[Kind, ...] = RANDOM_KINDS
    processes: tuple[_NAME, ...] = ()
    """Eligible targets; empty means all processes."""
    workers: tuple[_NAME, ...] = ()
    """The workers among `processes`."""
    relays: tuple[_NAME, ...] = ()
    """The relays among `processes`. Network faults target workers and relays; disk-lost targets only relays."""
    roles: tuple[Role, ...] = tuple(role for role in RANDOM_ROLES if role != "relay")
    """Eligible roles if `processes` is empty. The default suits a run without relays."""
    regions: tuple[_NAME, ...] = ()
    """Regions that may be cut off. Without any, no cut is generated."""
    seconds: _Seconds = RANDOM_SECONDS


def draw(wanted: RandomPlan, rng: RandomSource) -> Plan:
    """Generate faults at jittered intervals, reproducibly for a seed. Raises ConfigError if that is impossible."""
    kinds = [kind for kind in wanted.kinds if _has_target(kind, wanted)]
    if not kinds:
        raise ConfigError(
            "No selected fault kind has a target: cut needs a run with regions, disk-lost a relay, and other network "
            "faults a worker or a relay among the selected processes. Add other kinds."
        )
    num_faults = int(wanted.for_seconds / wanted.every_seconds)
    if num_faults > FAULTS_MAX:
        raise ConfigError(
            f"The plan would have {num_faults} faults, but the limit is {FAULTS_MAX}. Make `every` longer."
        )
    faults = []
    for n in range(num_faults):
        kind = rng.choice(kinds)
        at = (n + 0.5 + rng.uniform(-0.25, 0.25)) * wanted.every_seconds
        given: dict[str, Any] = {"at": round(at, 3), "kind": kind}
        if kind not in MOMENTARY_KINDS:
            given["seconds"] = wanted.seconds
        if kind == "cut":
            given["region"] = rng.choice(wanted.regions)
        elif kind not in WIDE_KINDS:
            target = _targets(kind, wanted)
            is_one = not wanted.processes and len(set(target)) == 1
            given["process" if wanted.processes else "role"] = target[0] if is_one else rng.choice(target)
        faults.append(Fault(**given))
    return Plan(seed=wanted.seed, fault=tuple(faults))


def _has_target(kind: Kind, wanted: RandomPlan) -> bool:
    if kind in WIDE_KINDS:
        return True
    return bool(wanted.regions if kind == "cut" else _targets(kind, wanted))


def _targets(kind: Kind, wanted: RandomPlan) -> Sequence[str]:
    """Return the eligible targets for a kind: process names, or roles if no process is named."""
    if kind == "disk-lost":
        return wanted.relays if wanted.processes else [role for role in wanted.roles if role == "relay"]
    if kind in NETWORK_KINDS:
        named = (*wanted.workers, *wanted.relays)
        return named if wanted.processes else [role for role in wanted.roles if role in NETWORK_ROLES]
    return wanted.processes or wanted.roles


def parse_kinds(text: str) -> tuple[Kind, ...]:
    """Parse a list such as `kill,freeze`. Raises ConfigError, listing the valid kinds."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    known: dict[str, Kind] = {kind: kind for kind in KINDS}
    if not names or not set(names) <= known.keys():
        wrong = next((name for name in names if name not in known), text)
        raise ConfigError(f"Unknown fault kind {wrong!r:.80}. The kinds are {', '.join(KINDS)}.")
    return tuple(known[name] for name in names)


def validate(tree: dict[str, Any], source: str) -> Plan:
    """Validate a parsed TOML plan. Raises ConfigError naming the invalid fault and the fix."""
    try:
        return Plan.model_validate(tree)
    except ValidationError as error:
        raise ConfigError(f"{source}: {_error_message(error)}") from error


def _error_message(error: ValidationError) -> str:
    first = error.errors(include_url=False)[0]
    place = list(first["loc"])
    model: type[BaseModel] = Plan
    where = ""
    if place[:1] == ["fault"] and len(place) > 1 and isinstance(place[1], int):
        where, model, place = f"fault {place[1] + 1}: ", Fault, place[2:]
    if place == ["fault"] and model is Plan:
        return "fault: each fault is a table of its own that begins with [[fault]]"
    name = place_of(place)
    text = str(first["msg"]).removeprefix("Value error, ")
    if first["type"] == "extra_forbidden":
        return f"{where}there is no setting {name}. Valid settings: {_listed(model.model_fields)}."
    if first["type"] == "missing":
        return f"{where}{name} is missing"
    if first["type"] == "literal_error" and name == "kind":
        return f"{where}kind = {shown(first['input'])} is not one of {', '.join(KINDS)}"
    return where + (f"{name}: {text[:1].lower()}{text[1:]}" if name else text)


def _listed(names: Iterable[str]) -> str:
    return ", ".join(names)
