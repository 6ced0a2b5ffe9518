"""A run's possible fault targets, checked up front so that a mistyped name is an error, not a skipped fault."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from isles.ops.chaos.plan import NETWORK_KINDS, NETWORK_ROLES, Fault, Plan, Role
from isles.ops.chaos.scheduler import Process
from isles.ops.settings import UpSettings
from isles.proto.errors import ConfigError

NAMES_SHOWN: Final = 20
"""Maximum names listed in a message. The rest are counted."""


@dataclass(frozen=True, slots=True)
class Target:
    """One process that a run may have."""

    role: Role
    region: str = ""


@dataclass(frozen=True)
class TargetList:
    """All processes of a run by name, whether or not they are running."""

    members: Mapping[str, Target]
    place: str
    """Description of the run for messages: `the run of runs/demo`."""

    @property
    def workers(self) -> tuple[str, ...]:
        return self.of("worker")

    def of(self, *roles: Role) -> tuple[str, ...]:
        """Return the names of the processes that have one of `roles`."""
        return tuple(name for name, member in self.members.items() if member.role in roles)

    @property
    def regions(self) -> tuple[str, ...]:
        """The workers' regions, sorted."""
        return tuple(sorted({self.members[name].region for name in self.workers} - {""}))

    @property
    def roles(self) -> frozenset[Role]:
        return frozenset(member.role for member in self.members.values())

    def check(self, plan: Plan, source: str) -> None:
        """Raise ConfigError, listing the valid targets, for the first fault that has none."""
        for number, fault in enumerate(plan.fault, 1):
            if wrong := self._fault(fault):
                raise ConfigError(f"{source}: fault {number} ({fault.description}): {wrong}")

    def check_names(self, names: Iterable[str], source: str) -> None:
        """Raise ConfigError for the first unknown process name."""
        for name in names:
            if name not in self.members:
                raise ConfigError(f"{source}: {self._no_process(name)}")

    def _fault(self, fault: Fault) -> str:
        """Return the reason that a fault's target is invalid, or an empty string."""
        if fault.process and fault.process not in self.members:
            return self._no_process(fault.process)
        if fault.role is not None and fault.role not in self.roles:
            return f"there is no {fault.role} in {self.place}: it has {_listed(self.members)}"
        if fault.region and fault.region not in self.regions:
            has = f"it has {_listed(self.regions)}" if self.regions else "its workers have none"
            return f"there is no region {fault.region} in {self.place}: {has}"
        if fault.process and fault.kind in NETWORK_KINDS and fault.process not in (fit := self.of(*NETWORK_ROLES)):
            return f"{fault.kind} is a network fault and must target a worker or a relay: choose from {_listed(fit)}"
        relays = self.of("relay")
        if fault.kind == "disk-lost" and (not relays or fault.process not in ("", *relays)):
            return f"{fault.kind} targets relays, and {self.place} has {_listed(relays) if relays else 'none'}"
        return ""

    def _no_process(self, name: str) -> str:
        return f"there is no process {name} in {self.place}: it has {_listed(self.members)}"


def targets_of(settings: UpSettings) -> TargetList:
    """List the targets of a local run."""
    members = {"broker": Target("broker"), **{name: Target("outer") for name in settings.outer_names}}
    if settings.has_evaluator:
        members["evaluator"] = Target("evaluator")
    members |= {name: Target("relay", region) for region, name in settings.relay_names.items()}
    members |= {name: Target("worker", region) for name, region in settings.worker_ids.items()}
    return TargetList(members, f"the run of {settings.run_dir}")


def targets_of_project(project: str, processes: Iterable[Process]) -> TargetList:
    """List the targets of a compose project, including stopped containers."""
    members = {one.name: Target(one.role, one.region) for one in processes}
    return TargetList(members, f"the compose project {project}")


def _listed(names: Iterable[str]) -> str:
    found = list(names)
    more = len(found) - NAMES_SHOWN
    return ", ".join(found[:NAMES_SHOWN]) + (f" and {more} more" if more > 0 else "") or "none"
