"""Find the processes of a Docker Compose project, read their logs and audit the run.

Signals go directly to the process. Docker would treat `docker kill` as a manual stop and not restart the container.
"""

import json
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any, Final

from isles.ops.audit.invariants import Finding, guarantee_of
from isles.ops.chaos.plan import NETWORK_ROLES, Role
from isles.ops.chaos.scheduler import Process
from isles.ops.chaos.targets import birth_of, check_machine, children_of, command_line, role_of
from isles.ops.monitor.logs import Line, parse, unix_of
from isles.proto.errors import UsageError

DOCKER_SECONDS: Final = 20.0
"""Timeout of a Docker query. A busy daemon takes seconds."""
CHECK_SECONDS: Final = 300.0
"""Timeout of `isles check` in a container, which replays all stored versions."""
ANSWER_SECONDS: Final = 60.0
"""Timeout of each broker reply during the audit."""
ERROR_CHARACTERS_MAX: Final = 300
"""Maximum length of Docker's stderr quoted in an error."""
CHECKED: Final = frozenset(
    {f"contribution.{fate}" for fate in ("accepted", "forwarded", "kept", "rejected")}
    | {"learner.joined", "learner.progressed", "relay.started", "round.committed"}
)
"""Log events that the audit reads."""
SERVICE: Final = "com.docker.compose.service"
NUMBER: Final = "com.docker.compose.container-number"
PORT: Final = "7700"
"""Broker port unless the container sets another."""


class Project:
    """A compose project on this machine."""

    def __init__(self, name: str) -> None:
        """Raise UsageError if this system cannot identify processes reliably."""
        check_machine()
        self._name = name

    def find(self) -> tuple[Process, ...]:
        """Return the main process of each running container. Raises UsageError if there is none or Docker fails."""
        found = [container_process(container) for container in self._containers()]
        return tuple(process for process in found if process is not None)

    def find_all(self) -> tuple[Process, ...]:
        """Return the main process of every container, including stopped ones. Raises like `find`."""
        found = [container_process(container, is_ended=True) for container in self._containers("--all")]
        return tuple(process for process in found if process is not None)

    def has_workers(self) -> bool:
        """Return whether a worker is running or restarting. Raises UsageError if Docker fails."""
        found = self._containers("--all")
        states = [(container_process(one, is_ended=True), one["State"].get("Status")) for one in found]
        return any(
            process is not None and process.role == "worker" and state in ("running", "restarting")
            for process, state in states
        )

    def logs(self) -> dict[str, list[Line]]:
        """Return each process's log lines over all its starts. Raises UsageError if Docker fails."""
        logs = {}
        for container in self._containers("--all"):
            process = container_process(container, is_ended=True)
            if process is not None:
                done = _docker("logs", str(container["Id"]))
                found = (parse(line.encode()) for line in (done.stdout + done.stderr).splitlines())
                logs[process.name] = [line for line in found if line is not None]
        return logs

    def check(self) -> list[Finding]:
        """Run `isles check` in a container and return its findings. Raises UsageError if that fails.

        An outer's container is preferred to the broker's, because it can recompute versions.
        """
        containers: dict[str, dict[str, Any]] = {}
        for container in self._containers():
            process = container_process(container)
            if process is not None:
                containers.setdefault(process.role, container)
        if "outer" in containers:
            container = containers["outer"]
            address = _variables(container).get("ISLES_OUTER__BROKER", "")
        elif "broker" in containers:
            container = containers["broker"]
            address = f"tcp://127.0.0.1:{_variables(container).get('ISLES_BROKER__PORT', PORT)}"
        else:
            raise UsageError(
                f"Cannot check the run: neither broker nor outer of the compose project {self._name} is running."
            )
        audited = [line for lines in self.logs().values() for line in lines if line["event"] in CHECKED]
        command = ["isles", "check", "--json", "--timeout", f"{ANSWER_SECONDS:g}", "--broker", address, "--log", "-"]
        done = _docker(
            *("exec", "--interactive", str(container["Id"]), *command),
            seconds=CHECK_SECONDS,
            may_fail=True,
            standard_input="".join(json.dumps(line) + "\n" for line in audited),
        )
        try:
            found = json.loads(done.stdout)["findings"]
            return [
                Finding(guarantee_of(one["promise"]), one["verdict"], one["text"], one.get("at_end", ""))
                for one in found
            ]
        except (ValueError, KeyError, TypeError) as error:
            raise UsageError(
                f"`{' '.join(command)}` failed in a container. Its output: {_short(done.stderr)}"
            ) from error

    def _containers(self, *options: str) -> list[dict[str, Any]]:
        label = f"label=com.docker.compose.project={self._name}"
        names = _docker("ps", "--quiet", "--no-trunc", "--filter", label, *options).stdout.split()
        if not names:
            raise UsageError(
                f"No container of the compose project {self._name} is running on this machine. Check the name with "
                "`docker compose ls`."
            )
        found: list[dict[str, Any]] = json.loads(_docker("inspect", *names).stdout)
        return sorted(found, key=lambda container: str(container.get("Name")))


def container_process(container: dict[str, Any], *, is_ended: bool = False) -> Process | None:
    """Convert `docker inspect` output to a Process. Return None for a stopped or non-isles container.

    `is_ended` includes stopped containers. The name is the service name, with a number from the second replica on.
    """
    config, state = container.get("Config") or {}, container.get("State") or {}
    arguments = [str(part) for part in (container.get("Args") or [])]
    role, variables = role_of([str(container.get("Path") or ""), *arguments]), _variables(container)
    if role == "broker" and ("--upstream" in arguments or variables.get("ISLES_BROKER__UPSTREAM")):
        role = "relay"
    pid = int(state.get("Pid") or 0)
    if role is None or not (is_ended or (pid and state.get("Running"))):
        return None
    labels = config.get("Labels") or {}
    name, number = str(labels.get(SERVICE) or container.get("Name") or "").lstrip("/"), str(labels.get(NUMBER) or "1")
    region = variables.get("ISLES_BROKER__REGION" if role == "relay" else "ISLES_WORKER__REGION", "")
    region = region or ("local" if role in NETWORK_ROLES else "")
    if pid and (container.get("HostConfig") or {}).get("Init"):
        pid = _supervised(pid, "broker" if role == "relay" else role)
    pid = _supervised(pid, role) if pid else 0
    return Process(name if number == "1" else f"{name}-{number}", role, region, pid, birth_of(pid) or 0 if pid else 0)


def _supervised(pid: int, role: Role) -> int:
    """Return the child that an init or a supervisor runs, or else the process itself."""
    return next((child for child in children_of(pid) if role_of(command_line(child)) == role), pid)


def normalize_logs(logs: Mapping[str, Sequence[Line]]) -> dict[str, list[Line]]:
    """Convert container logs to the input of `measure`.

    Adds Unix times, replaces learner and outer IDs with process names, and synthesises the launcher's start events.
    """
    names: dict[tuple[Any, Any], str] = {}
    for name, lines in logs.items():
        for line in lines:
            names[line.get("process"), line.get("id")] = name
            if line.get("process") == "worker" and "learner" in line:
                names["worker", line["learner"]] = name  # the broker may have assigned this ID
    found = {name: [_renamed(line, names) for line in lines] for name, lines in logs.items()}
    found["up"] = [
        {"event": "child.started", "child": name, "unix": line["unix"]}
        for name, lines in found.items()
        for line in lines
        if line["event"] == "process.started"
    ]
    return found


def _renamed(line: Line, names: Mapping[tuple[Any, Any], str]) -> Line:
    learner = names.get(("worker", line.get("learner")), line.get("learner"))
    outer = names.get(("outer", line.get("outer")), line.get("outer"))
    return {**line, "learner": learner, "outer": outer, "unix": unix_of(line)}


def _variables(container: dict[str, Any]) -> dict[str, str]:
    lines = (container.get("Config") or {}).get("Env") or []
    return dict(str(line).partition("=")[::2] for line in lines)


def _docker(
    *arguments: str, seconds: float = DOCKER_SECONDS, may_fail: bool = False, standard_input: str = ""
) -> subprocess.CompletedProcess[str]:
    program = shutil.which("docker")
    if program is None:
        raise UsageError("--compose needs `docker`, which was not found. Install Docker, or use --run-dir.")
    try:
        done = subprocess.run(
            [program, *arguments],
            input=standard_input,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=seconds,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise UsageError(f"docker {arguments[0]} did not answer within {seconds:g} s") from error
    if done.returncode and not may_fail:
        raise UsageError(f"docker {arguments[0]} failed: {_short(done.stderr)}")
    return done


def _short(text: str) -> str:
    return " ".join(text.split())[-ERROR_CHARACTERS_MAX:] or "nothing"
