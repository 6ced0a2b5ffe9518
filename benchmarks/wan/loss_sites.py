"""Start and follow the processes of one run of `loss.py`."""

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

from benchmarks.wan.links import Shape, Sites
from benchmarks.wan.loss_job import Job, Result, RunError
from benchmarks.wan.services import BROKER, read_answer, services
from isles.ops.planning.capacity.settings import DAY_SECONDS
from isles.ops.processes.child_process import THREAD_VARIABLES, child_environment, isles_command

OUTAGE_FRACTION: Final = 0.025
"""A killed process is started again after this part of an undisturbed run: 20 s at the full size."""
KILLED_SITE: Final = 1
MTU_BYTES: Final = 1500
"""As on the internet. The emulator's usual packets would take 36 ms each at 2 Mbit/s."""
COMMAND_SECONDS: Final = 300.0


class Fleet:
    """The learners of a run. `stack` ends them."""

    def __init__(self, stack: ExitStack, job: Job) -> None:
        self._stack, self._job = stack, job
        self.scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="isles-wan-")))
        self.learners: dict[int, subprocess.Popen[str]] = {}

    def start(self, site: int, sites: Sites | None = None) -> None:
        own = json.dumps([asdict(self._job), site, str(self.scratch)])
        command = [sys.executable, "-P", str(Path(__file__).with_name("loss.py")), "--learner", own]
        learner = subprocess.Popen(
            sites.command(site, command) if sites else command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=child_environment(1) | dict.fromkeys(THREAD_VARIABLES, "1") | {"TORCH_CPP_LOG_LEVEL": "ERROR"},
            start_new_session=True,  # Linux shares a busy host's CPU time equally between sessions
        )
        self.learners[site] = self._stack.enter_context(learner)
        self._stack.callback(learner.kill)

    def release(self, *sites: int) -> None:
        """Let these learners, or all, pass their next barrier."""
        for site in sites or self.learners:
            print(file=self.learners[site].stdin, flush=True)

    def wait(self, event: str, *sites: int) -> list[Result]:
        """Return the next line with this event from these learners, or from all."""
        found = []
        for site in sites or self.learners:
            while (line := read_answer(self.learners[site])).pop("event") != event:
                pass
            found.append(line)
        return found


def run_job(job: Job) -> Result:
    """Return the first learner's result, with what was measured around it. Raises RunError."""
    try:
        with ExitStack() as stack:
            fleet = Fleet(stack, job)
            if job.is_one_process:
                fleet.start(0)
                return fleet.wait("result")[0]
            sites = stack.enter_context(Sites(job.learners))
            restart = stack.enter_context(services(sites, fleet.scratch)) if job.method == "isles" else None
            return _train_sites(job, fleet, sites, restart)
    except (SystemExit, OSError, subprocess.SubprocessError) as error:
        raise RunError(str(error)) from error


def run_slowed(job: Job, slowdown: float) -> Result:
    """Run with steps and links that take `slowdown` times as long, and return the seconds divided by that.

    This imitates a host that is `slowdown` times as fast. isles' own timers keep their length.
    """
    if slowdown == 1 or job.is_one_process:
        return run_job(job)
    job = replace(job, megabits=job.megabits / slowdown, milliseconds=job.milliseconds * slowdown)
    result = run_job(replace(job, pace_seconds=job.pace_seconds * slowdown))
    result |= {name: result[name] / slowdown for name in ("busy_seconds", "round_seconds") if result.get(name)}
    return result | {"curve": [(seconds / slowdown, loss) for seconds, loss in result["curve"]], "slowdown": slowdown}


def _train_sites(job: Job, fleet: Fleet, sites: Sites, restart_broker: Callable[[float], None] | None) -> Result:
    if job.megabits:
        sites.set_mtu(MTU_BYTES)
    sites.shape(job.shape)  # from the start, because TCP would remember a faster link
    for site in range(job.learners):
        fleet.start(site, sites)
    fleet.wait("loaded")
    # The learner beside the broker supplies version 0. The others have it from the seed.
    for group in ([0], range(1, job.learners)) if restart_broker and job.learners > 1 else [range(job.learners)]:
        fleet.release(*group)
        fleet.wait("ready", *group)
    sites.shape_each()
    fleet.release()
    found = _follow_isles(job, fleet, sites, restart_broker) if restart_broker else {}
    fleet.wait("trained")
    links = sites.shape_each([Shape()] * job.learners)
    found["megabytes"] = (links[-1].up.num_bytes + links[-1].down.num_bytes) / 1e6
    found["busy_seconds"] = max(one.busy_seconds for link in links for one in (link.up, link.down))
    if restart_broker:
        versions = [one for each in _ask(fleet, sites, "history")["fragments"] for one in each["versions"]]
        found["intervals"] = [(one["interval_steps"], one["interval_limit"]) for one in versions if one["version"]]
        found["warnings"] = (fleet.scratch / "services.err").read_text().splitlines()
    fleet.release()
    results = fleet.wait("result")
    found["late_fraction"] = max(one["late_fraction"] for one in results)
    found["steps_each"] = [one["steps"] for one in results]
    found["resumed_at"] = [one["resumed_at"] for one in results]
    return results[0] | found


def _follow_isles(job: Job, fleet: Fleet, sites: Sites, restart_broker: Callable[[float], None]) -> Result:
    """Act at each of the `MARKS`."""
    outage_seconds = OUTAGE_FRACTION * job.steps * job.pace_seconds
    fleet.wait("mark", 0)
    if job.is_rough:
        fleet.learners[KILLED_SITE].kill()
        fleet.learners[KILLED_SITE].wait()
        time.sleep(outage_seconds)
        fleet.start(KILLED_SITE, sites)
        for _ in ("loaded", "ready"):
            fleet.release(KILLED_SITE)
    fleet.wait("mark", 0)
    status = _ask(fleet, sites, "status")
    fleet.wait("mark", 0)
    if job.is_rough:
        restart_broker(outage_seconds)
    return {"status": status, "round_seconds": (status.get("rounds") or {}).get("seconds")}


def _ask(fleet: Fleet, sites: Sites, name: str) -> Any:
    """Run an isles command at the broker's site, and return its JSON."""
    command = isles_command(name, "--broker", BROKER, "--key", f"{fleet.scratch}/keys/operator.key", "--json")
    return json.loads(subprocess.check_output(sites.command(0, command), timeout=COMMAND_SECONDS))


def ask_plan(job: Job, result: Result) -> Result:
    """Return what `isles plan --measure` predicts for a run of isles."""
    gbit = job.megabits / 1000
    settings = {
        "parameters": result["parameters"],
        "num-fragments": result["fragments"],
        "sites": job.learners,
        "step-seconds": job.pace_seconds,
        "up-gbit": gbit,
        "down-gbit": gbit,
        "broker-gbit": gbit * job.learners / (job.learners - 1),  # the first learner does not use the broker's link
        "round-trip-seconds": job.milliseconds / 1000,
        "cores-per-outer": 1,
        "days": job.steps * job.pace_seconds / DAY_SECONDS,
    }
    command = isles_command("plan", "--measure", "--json", *(f"--{name}={value}" for name, value in settings.items()))
    plan = json.loads(subprocess.check_output(command, timeout=COMMAND_SECONDS))
    [halfway] = (one for one in plan["automatic"] if one["progress"] == 0.5)
    return {**halfway, **plan["durations"][-1]}
