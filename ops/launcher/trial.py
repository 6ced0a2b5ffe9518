"""The trial of `isles plan`: start the workers of an `isles up` command, for a few steps and without a run.

They get a temporary run folder and no broker, and the user's code runs in a `Sandbox`. Each times its steps, logs a
report and exits: see `isles.workers.learner.session.trial`. The local workers are timed together, and the fastest once
more alone.
"""

import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, chdir, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
from pydantic import ValidationError

from isles.brokers.settings import BrokerSettings
from isles.ops.format import counted, seconds_text
from isles.ops.hosts.agent import Worker
from isles.ops.hosts.errors import HostError
from isles.ops.hosts.host_list import Host
from isles.ops.hosts.link import HostLink, LinkFailed
from isles.ops.hosts.logins import Login, Logins
from isles.ops.hosts.logs import LogSink
from isles.ops.hosts.messages import Job
from isles.ops.hosts.speed import measure_links
from isles.ops.launcher.failure_text import HOST_REMEDIES
from isles.ops.launcher.host_plans import HostPlanner
from isles.ops.launcher.host_settings import hosts_of
from isles.ops.launcher.keys import make_run_keys
from isles.ops.launcher.launch import commands, device_variables, key_names
from isles.ops.launcher.prepare import Preparation, derived_keys, prepare
from isles.ops.launcher.remote_workers import QUIT_SECONDS, RemoteWorker
from isles.ops.launcher.resolve import StartRequest, resolve_run
from isles.ops.launcher.run_config import bind_to_folder
from isles.ops.launcher.sandbox import Sandbox, denial_remedy
from isles.ops.launcher.script import WorkerScript, plan_script, unset_keys
from isles.ops.launcher.supervisor import POLL_SECONDS, REAP_SECONDS, ProcessSettings
from isles.ops.monitor.log_file import LogFile
from isles.ops.planning.payoff.fleet import Link, Measurement
from isles.ops.processes.child import describe_exit
from isles.ops.processes.child_process import child_environment
from isles.ops.processes.error_events import ErrorReader
from isles.ops.run_dir import RunFolder, State, atomic_write
from isles.ops.settings import UpSettings
from isles.proto.config.credentials import redact
from isles.proto.config.loader import Config
from isles.proto.config.settings import RunSettings
from isles.proto.errors import UnreachableError, UsageError
from isles.proto.observability.printed_errors import read_last_lines
from isles.proto.run.record import RunRecord
from isles.proto.runtime.file_locks import wait_for_lock
from isles.proto.transport.address import Address
from isles.workers.learner.session.trial_report import NO_BARRIER, TRIAL_VARIABLE, TrialReport
from isles.workers.tracking.working_directory import WorkingDirectory
from isles.workers.trainer.training.run_task import task_kind

QUIET_VARIABLES: Final = {"WANDB_MODE": "disabled"}
"""A trial is no experiment."""
OVERRIDES: Final[Mapping[str, Mapping[str, Any]]] = {
    "up": {"relays": False},
    "worker": {"follow_any_run": False},
    "log": {"level": "info"},
    "broker": {"bind": BrokerSettings().bind},
}
"""Settings that would need a broker, or hide the report."""
LINES_SHOWN: Final = 20
"""Of a failed worker's output, which is deleted with the trial."""


def run_trial(request: StartRequest, allowed_writes: Sequence[str] = ()) -> tuple[Config, list[Measurement]]:
    """Return the run's settings and each worker's measurement. Raises what `resolve_run` does, also for a worker.

    `allowed_writes` are absolute paths that the user's code may change, here and on the hosts.
    """
    with (
        tempfile.TemporaryDirectory(
            prefix=".isles-plan-"
        ) as scratch,  # hidden, so that a view of its parent leaves it out
        closing(Sandbox(Path(scratch), allowed_writes)) as sandbox,
        closing(Logins()) as logins,
        RunFolder(Path(scratch, "run").resolve()) as folder,
    ):
        run = resolve_run(request, folder, logins, partial(_prepare, sandbox))
        sections = {name: one.model_copy(update=OVERRIDES.get(name)) for name, one in run.config.sections.items()}
        config = bind_to_folder(folder, run.state, replace(run.config, sections=sections), has_port=False)
        trial = _Trial(folder, run.state, config, request.script, sandbox)
        return run.config, [*trial.measure_here(), *trial.measure_hosts(logins)]


def _prepare(sandbox: Sandbox, config: Config, record: RunRecord | None, settings: Mapping[str, str]) -> Preparation:
    """Call `prepare`. It loads a custom task into this process if it needs the size of an epoch."""
    work = partial(prepare, config, record, settings)
    if not task_kind(config).modules or config.section("run", RunSettings).epochs is None:
        return work()
    sandbox.check(os.environ)
    try:
        with chdir(_make_view(Path.cwd(), sandbox.scratch)), _with_variables(sandbox.variables):
            return sandbox.call(work, os.environ)
    except Exception as error:
        if remedy := denial_remedy([str(error)], sandbox.allowed):
            raise UsageError(f"The task failed in the trial: {str(error).rstrip('.')}. {remedy}") from error
        raise


@contextmanager
def _with_variables(variables: Mapping[str, str]) -> Iterator[None]:
    before, folder = dict(os.environ), tempfile.tempdir
    os.environ.update(variables)
    tempfile.tempdir = None
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)
        tempfile.tempdir = folder


class _Trial:
    def __init__(
        self, folder: RunFolder, state: State, config: Config, command: Sequence[str], sandbox: Sandbox
    ) -> None:
        self._folder, self._state, self._config = folder, state, config
        self._sandbox = sandbox if command or task_kind(config).modules else None
        """None if the workers run no code of the user's."""
        self._up = config.section("up", UpSettings)
        self._script = plan_script(command, folder, state, config, None) if command else None
        self._unset = unset_keys(config) if command else derived_keys(config)
        self._sites = key_names(folder, config, state)
        atomic_write(folder.config, config.to_toml(self._unset))
        make_run_keys(folder.keys, [*self._sites.values(), *hosts_of(self._up)])

    # ----------------------------------------------------------------------------------------------------- this machine

    def measure_here(self) -> list[Measurement]:
        if not (names := list(self._up.worker_ids)):
            return []
        if self._sandbox:
            self._sandbox.check(os.environ)
        _say(f"timing {counted(len(names), 'worker')} on this machine")
        together = self._run_here(names)
        fastest = max(names, key=lambda name: together[name].tokens_per_step / together[name].step_seconds)
        alone = together[fastest]
        if len(names) > 1:
            _say("timing one worker alone")
            alone = self._run_here([fastest])[fastest]
        share = min(1.0, alone.step_seconds / together[fastest].step_seconds)
        return [
            Measurement(name, self._sites[name], report, share * report.step_seconds)
            for name, report in together.items()
        ]

    def _run_here(self, names: Sequence[str]) -> dict[str, TrialReport]:
        folder, config, up, sandbox = self._folder, self._config, self._up, self._sandbox
        barrier = folder.path / "barrier"
        environment = child_environment(len(names) * up.ranks) | config.secret_variables() | QUIET_VARIABLES
        environment |= sandbox.variables if sandbox else {}
        if len(names) == len(up.worker_ids):
            environment |= device_variables(config, self._state)
        lines = {name: line for name, (_, line) in commands(folder, config, self._state).items()}
        with ExitStack() as stack:
            lock = stack.enter_context(barrier.open("w"))
            wait_for_lock(lock)
            watched = {name: _Watched(name, folder, sandbox) for name in names}
            with self._in_view() as (script, directory):
                variables = environment | {TRIAL_VARIABLE: str(barrier), "PWD": directory}
                processes = ProcessSettings(lines, variables, up.ranks, script)
                for name, one in watched.items():
                    start = partial(processes.start, name, folder)
                    one.process = sandbox.call(start, variables) if sandbox else start()
                    stack.callback(_stop, one.process)

            def release() -> None:
                if all(one.is_ready or one.report for one in watched.values()):
                    lock.close()

            return self._collect(watched, release)

    @contextmanager
    def _in_view(self) -> Iterator[tuple[WorkerScript | None, str]]:
        """Enter a new scratch view if the workers run the user's code. Yield the script for it, and the directory."""
        source, script = Path.cwd(), self._script
        if self._sandbox is None:
            yield None, str(source)
            return
        view = _make_view(source, self._sandbox.scratch)
        if script is not None:
            program, *words = script.command
            moved = [_moved(word, source, view) for word in words]
            script = replace(script, command=[program, *moved])
        with chdir(view):
            yield script, str(view)

    # ------------------------------------------------------------------------------------------------------------ hosts

    def measure_hosts(self, logins: Logins) -> list[Measurement]:
        if not (hosts := hosts_of(self._up)):
            return []
        links = _measure_links(hosts, logins)
        _say(f"setting up and timing {counted(len(hosts), 'host')}")
        planner = HostPlanner(self._folder, self._state, self._config, self._unset, self._script, 0)
        watched = {name: _Watched(name, self._folder, self._sandbox) for name in hosts}
        with ExitStack() as stack:
            for name, host in hosts.items():
                watched[name].link = link = self._connect(planner, host, logins)
                stack.callback(_disconnect, link)
                watched[name].process = RemoteWorker(link)
            reports = self._collect(watched, lambda: None)
        return [Measurement(name, name, one, one.step_seconds, links[name]) for name, one in reports.items()]

    def _connect(self, planner: HostPlanner, host: Host, logins: Logins) -> HostLink:
        plan = planner.plan(host)

        def make_job(root: str, num_gpus: int) -> Job:
            job = plan.make_job(root, num_gpus)
            variables = job.variables | QUIET_VARIABLES | {TRIAL_VARIABLE: NO_BARRIER}
            allowed = list(self._sandbox.allowed) if self._sandbox else None
            return job.model_copy(update={"variables": variables, "is_temporary": True, "allowed_writes": allowed})

        unused, logs = Address.parse(self._state.address), LogSink(self._folder, host)
        first = logins.outcomes.pop(host)
        is_confined = self._sandbox is not None and not self._sandbox.allowed  # any folder may hold the host's copies
        trial_plan = replace(plan, make_job=make_job, is_confined=is_confined)
        return HostLink(host, trial_plan, self._up.ssh_config, unused, logs, first)

    def _collect(self, watched: Mapping[str, _Watched], on_poll: Callable[[], None]) -> dict[str, TrialReport]:
        """Wait until every worker has reported and ended."""
        limit = self._up.stall_seconds
        while not all([one.poll(limit) for one in watched.values()]):  # noqa: C419 - each must be polled
            on_poll()
            time.sleep(POLL_SECONDS)
        return {name: one.report for name, one in watched.items() if one.report}


@dataclass
class _Watched:
    """A worker in the trial. Create it before the worker starts."""

    name: str
    folder: RunFolder
    sandbox: Sandbox | None
    process: Worker = field(init=False)
    link: HostLink | None = None
    is_ready: bool = False
    report: TrialReport | None = None
    _activity: str = ""

    def __post_init__(self) -> None:
        self.folder.errors(self.name).unlink(missing_ok=True)
        self._log, self._begun = LogFile(self.folder.log(self.name)), time.monotonic()
        self._log.skip_to_end()
        self._errors = ErrorReader(self.folder, self.name)

    def poll(self, limit_seconds: float) -> bool:
        """Return whether the worker has ended. Raises UsageError if it has failed, or takes longer than the limit."""
        self._follow_link()
        code = self.process.poll()
        for line in self._log.new_lines():
            with suppress(ValueError, KeyError, TypeError, ValidationError):
                event = json.loads(line)
                self.is_ready |= event["event"] == "trial.ready"
                if event["event"] == "trial.measured":
                    self.report = TrialReport.model_validate(event["report"])
        if code is not None and self.report is None:
            raise self._failure(code)
        if code is None and 0 < limit_seconds < time.monotonic() - self._begun:
            raise UsageError(
                f"{self.name} has not finished its trial in {seconds_text(limit_seconds)}. Check that it trains "
                "through `Learner` or a callback of isles, or raise --stall-seconds."
            )
        return code is not None

    def _follow_link(self) -> None:
        if self.link is None:
            return
        while self.link.changes:
            if isinstance(change := self.link.changes.popleft(), LinkFailed):
                raise UnreachableError(f"Cannot use the host {self.name}: {change.error}")
        if activity := self.link.activity.partition(":")[0]:
            self._begun = time.monotonic()
            if activity != self._activity:
                _say(f"{self.name}: {activity}")
        self._activity = activity

    def _failure(self, code: int) -> UsageError:
        lines = read_last_lines(self.folder.errors(self.name))[-LINES_SHOWN:]
        for line in lines:
            click.echo(f"{self.name}: {redact(line)}", err=True)
        if not code:
            return UsageError(f"{self.name} ended without a step. Train through `Learner` or a callback of isles.")
        message = self._errors.error().text
        remedies = [remedy for sign, remedy in HOST_REMEDIES.items() if self.link and sign in message]
        remedies += [denial_remedy([*lines, message], self.sandbox.allowed)] if self.sandbox else []
        cause = f"{self.name} failed in the trial ({describe_exit(code)}): {message.rstrip('.')}."
        return UsageError(" ".join(filter(None, [cause, *remedies])))


def _make_view(source: Path, within: Path) -> Path:
    """Mirror a folder at its own path below a new one. Links stand for what is beside its parents, as for `../data`."""
    if source == source.parent:
        raise UsageError("The trial would have to mirror the whole file system. Run it from your project's folder.")
    scratch = Path(tempfile.mkdtemp(dir=within))
    parent = scratch / source.parent.relative_to("/")
    parent.mkdir(parents=True, exist_ok=True)
    view = WorkingDirectory(source, parent, source).update()
    for folder in source.parents:
        with suppress(PermissionError):
            for path in folder.iterdir():
                with suppress(FileExistsError):
                    (scratch / path.relative_to("/")).symlink_to(path)
    return view


def _moved(word: str, source: Path, view: Path) -> str:
    """Point an absolute path in the project, also in `KEY=PATH`, to the view."""
    key, equals, path = ("", "", word) if os.path.isabs(word) else word.partition("=")
    return f"{key}{equals}{view}{path.removeprefix(str(source))}" if Path(path).is_relative_to(source) else word


def _measure_links(hosts: Mapping[str, Host], logins: Logins) -> dict[str, Link]:
    connections = []
    for name, host in hosts.items():
        if not isinstance(login := logins.outcomes[host], Login):
            raise UnreachableError(f"Cannot use the host {name}: {login}")
        connections.append(login.connection)
    _say(f"timing {counted(len(hosts), 'link')}")
    try:
        return dict(zip(hosts, measure_links(connections), strict=True))
    except HostError as error:
        raise UnreachableError(f"Cannot time the links: {error}") from error


def _stop(process: Worker) -> None:
    process.kill()  # at SIGTERM, a script may save
    process.wait(REAP_SECONDS)
    process.close()


def _disconnect(link: HostLink) -> None:
    link.quit()
    if not link.join(QUIT_SECONDS):
        link.abort()
        link.join(QUIT_SECONDS)


def _say(text: str) -> None:
    click.echo(f"trial: {text}", err=True)
