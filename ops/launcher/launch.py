"""Launch a run's processes, supervise them and write the summary."""

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Final

import click

from isles import __version__
from isles.brokers.settings import BrokerSettings
from isles.ops.admin.reconfigure import Changes, format_changes
from isles.ops.follow.end_lock import await_end_command
from isles.ops.follow.event_command import EventCommand
from isles.ops.follow.follower import Follower
from isles.ops.follow.hints import typed_command
from isles.ops.follow.kept_results import keep_finished
from isles.ops.follow.live import ProgressView, make_display
from isles.ops.follow.outcome import End
from isles.ops.follow.report import RunFailedError, print_summary
from isles.ops.format import make_console
from isles.ops.hosts.host_list import read_hosts
from isles.ops.hosts.logins import Logins
from isles.ops.launcher.defining_site import awaits_all, has_private_data, waiting_flags
from isles.ops.launcher.gpus import num_required
from isles.ops.launcher.host_plans import HostPlanner
from isles.ops.launcher.keys import make_run_keys, site_key_names, unused_keys
from isles.ops.launcher.prepare import derived_keys
from isles.ops.launcher.relays import write_relay_settings
from isles.ops.launcher.remote_workers import RemoteWorkers
from isles.ops.launcher.restart_policy import RestartPolicy
from isles.ops.launcher.run_config import all_times, worker_flags
from isles.ops.launcher.script import WorkerScript, unset_keys
from isles.ops.launcher.stop_requests import StopRequests
from isles.ops.launcher.supervisor import ProcessSettings, Signals, Supervisor
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.monitor.status_poller import StatusPoller, poll_broker
from isles.ops.processes.child import Role
from isles.ops.processes.child_process import child_environment
from isles.ops.run_dir import Phase, RunFolder, State, atomic_write
from isles.ops.settings import LogSettings, UpSettings
from isles.proto.auth.key_files import client_file
from isles.proto.config.loader import Config
from isles.proto.config.settings import RunSettings
from isles.proto.config.timeouts import check_times
from isles.proto.observability.logs import Logger, identify, make_logger
from isles.proto.rules.automatic import automatic_keys
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.address import Address, is_loopback
from isles.workers.learner.settings import (
    EVALUATOR_DEVICE_VARIABLE,
    WORKER_DEVICES_VARIABLE,
    EvaluatorSettings,
    WorkerSettings,
)
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.training.saved_models import sort_results
lazy from isles.ops.chaos.launcher_hook import ChaosSession
lazy from isles.ops.dashboard.service import Dashboard

if TYPE_CHECKING:
    from isles.ops.chaos.plan import Plan

EXIT_CHECK_FAILED: Final = 1
"""Exit code when fault injection finds a violated guarantee."""


@dataclass(frozen=True)
class Launch:
    """One launch of a run. The folder must be locked and the configuration final."""

    folder: RunFolder
    state: State
    config: Config
    record: RunRecord | None
    """The run record with `changes` applied, or None for a new run."""
    changes: Changes
    plan: Plan | None
    """Faults to inject."""
    budget: Budget
    is_json: bool
    stops: StopRequests
    events: EventCommand
    script: WorkerScript | None = None
    has_dashboard: bool = False
    logins: Logins = field(default_factory=Logins)
    """The first connections to the hosts."""

    def run(self) -> int:
        """Run to completion and return the exit code. Raises RunFailedError if the run fails."""
        logger = self._begin()
        await_end_command(self.folder)  # only now is this start counted
        settings = self.config.section("up", UpSettings)
        names = settings.relay_names
        keys = key_names(self.folder, self.config, self.state)
        relays = {keys[worker]: names[region] for worker, region in settings.worker_ids.items() if region in names}
        operator = make_run_keys(self.folder.keys, keys.values(), relays)
        poller = poll_broker(BrokerEndpoint(self.state.address, operator))
        with Signals(lambda: self.stops.reason) as signals:
            try:
                self._announce_address()
                with self._dashboard(signals) if self.has_dashboard else nullcontext():
                    end, follower, chaos = self._supervise(poller, logger, signals)
            finally:
                poller.close()
            text = self._summarize(end, follower, logger)
            has_passed = chaos is None or chaos.conclude(is_silent=self.is_json)
        if end.status == "failed":
            raise RunFailedError(text)
        return end.exit_code if has_passed else EXIT_CHECK_FAILED

    @property
    def _task(self) -> str:
        return "" if self.script else self.config.section("run", RunSettings).task

    @property
    def _export_flags(self) -> list[str]:
        flags = kind_of(self._task).export_flags(self.config.sections["task"].model_dump()) if self._task else []
        return ["--model-output", str(self.folder.model_dir), *flags] if flags else []

    @property
    def _unset(self) -> set[str]:
        """The settings that processes derive or take from the run, and that their settings file must not fix."""
        unset = unset_keys(self.config) if self.script else derived_keys(self.config)
        return unset | automatic_keys(self.record.features if self.record else ())

    def _begin(self) -> Logger:
        """Persist the state and configuration, and log the start."""
        folder, config = self.folder, self.config
        folder.write_state(self.state)
        folder.write_phase(Phase("starting", unix=SystemClock().unix()))
        atomic_write(folder.config, config.to_toml(self._unset))
        write_relay_settings(folder, self.state, config)
        for text in sort_results(folder.path, self.record) if self.record else ():
            click.echo(text, err=True)
        keep_finished(folder, self.record)
        folder.summary.unlink(missing_ok=True)
        level = config.section("log", LogSettings).level
        logger = make_logger("up", folder.path.name, file=folder.log("up"), level=level)
        identify(logger, name="up", run=self.record.run if self.record else config.section("run", RunSettings).id)
        logger.info("process.started", version=__version__, settings=config.sections["up"].model_dump(mode="json"))
        check_times(all_times(config, has_script=self.script is not None), logger)
        if self.record is not None and self.changes:
            logger.info("run.changed", settings_epoch=len(self.record.past_sync), changes=self.changes)
        return logger

    def _announce_address(self) -> None:
        broker = self.config.section("broker", BrokerSettings)
        invite = f"{typed_command()} invite {quote(str(self.folder.path))} --region REGION"
        if broker.websocket_port is not None:
            address = f"{broker.websocket_host}:{broker.websocket_port}"
            click.echo(f"Listening for WebSockets on {address}. To add a machine: {invite}", err=self.is_json)
        if not is_loopback(broker.host):
            ports = f"ports {broker.ports[0]} to {broker.ports[-1]}"
            click.echo(f"Listening on {broker.host}, {ports}. To add a machine: {invite}", err=self.is_json)

    @contextmanager
    def _dashboard(self, signals: Signals) -> Iterator[None]:
        """Serve the dashboard from threads of this process."""
        with closing(Dashboard.for_run(self.folder.path, lambda: signals.has_come)) as dashboard:
            click.echo(f"Dashboard: {dashboard.url}", err=self.is_json)
            yield

    def _supervise(
        self, poller: StatusPoller, logger: Logger, signals: Signals
    ) -> tuple[End, Follower, ChaosSession | None]:
        """Supervise all processes. Return the outcome, the run's follower and the chaos session."""
        settings = self.config.section("up", UpSettings)
        clock = SystemClock()
        children = commands(self.folder, self.config, self.state)
        epoch = len(self.record.past_sync) if self.record else 0
        planner = HostPlanner(self.folder, self.state, self.config, self._unset, self.script, epoch)
        policy = RestartPolicy.of(
            [(name, role) for name, (role, _) in children.items()],
            drain_seconds=settings.drain_seconds,
            stall_seconds=settings.stall_seconds,
            has_script=self.script is not None,
            num_load_turns=settings.ranks if settings.parallel == "fsdp" else 1,
            num_required=num_required(self.config),
        )
        policy.unreachable_seconds = planner.broker_timeout_seconds
        broker = self.config.section("broker", BrokerSettings)
        policy.takes_invites = not is_loopback(broker.host) or broker.websocket_port is not None
        policy.host_file = settings.hosts[1:] if settings.hosts.startswith("@") else ""
        view = self._view(policy, clock.now())
        lines = {name: line for name, (_, line) in children.items()}
        policy.site_of = key_names(self.folder, self.config, self.state)
        policy.key_flags = ("--keys", quote(str(self.folder.keys)))
        lines["broker"] += self._site_flags(policy.site_of)
        chaos = self._chaos_session(lines, policy)
        display = make_display(make_console(), is_silent=self.is_json)
        follower = Follower(self.folder, poller, view, display, events=self.events, logger=logger, clock=clock)
        supervisor = Supervisor(
            policy,
            self._process_settings(lines),
            follower,
            folder=self.folder,
            state=self.state,
            logger=logger,
            clock=clock,
            signals=signals,
            hosts=RemoteWorkers(planner, self.logins, view, logger),
            faults=chaos,
        )
        with chaos or nullcontext():
            end = supervisor.run()
        return end, follower, chaos

    def _site_flags(self, site_of: Mapping[str, str]) -> list[str]:
        """Tell the broker which sites to expect, in case the data is private."""
        local, hosts = set(site_of.values()), read_hosts(self.config.section("up", UpSettings).hosts)
        given = self.config.section("broker", BrokerSettings).spare_keys
        spare = filter(None, (given, *unused_keys(self.folder.keys, {*local, *hosts}, site_of)))
        is_raised = awaits_all(self.config, len(local), has_epochs=bool(self.folder.read_epoch_size()))
        return ["--spare-keys", ",".join(spare), *(["--min-sites", str(len(local))] if is_raised else [])]

    def _process_settings(self, lines: dict[str, list[str]]) -> ProcessSettings:
        up = self.config.section("up", UpSettings)
        environment = child_environment(len(up.worker_ids) * up.ranks)
        return ProcessSettings(
            commands=lines,
            environment=environment | device_variables(self.config, self.state) | self.config.secret_variables(),
            num_ranks=up.ranks,
            script=self.script,
            export_flags=self._export_flags,
        )

    def _view(self, policy: RestartPolicy, now: float) -> ProgressView:
        view = ProgressView(
            run_dir=self.folder.path,
            budget=self.budget,
            children=policy.children,
            regions=self.config.section("up", UpSettings).regions,
            started_at=now,
            task=self._task,
            tokens_per_epoch=self.folder.read_epoch_size(),
            restarts_before=sum(self.state.restarts.values()),
        )
        if self.stops.notice:
            view.notices.append(self.stops.notice)
        if self.changes:
            view.note(now, f"changed: {format_changes(self.changes)}")
            if "run.tokens" in self.changes and view.tokens_per_epoch:
                before, after = (tokens / view.tokens_per_epoch for tokens in self.changes["run.tokens"])
                view.note(now, f"budget raised from {before:.4g} to {after:.4g} epochs")
        if self.script:
            view.note(now, f"the script's output is in {self.folder.errors('WORKER')}")
        return view

    def _chaos_session(self, lines: dict[str, list[str]], policy: RestartPolicy) -> ChaosSession | None:
        """Create the session that injects the planned faults, if there is a plan."""
        if self.plan is None:
            return None
        return ChaosSession(
            self.plan,
            self.folder,
            settings=self.config.section("up", UpSettings),
            broker=Address.parse(self.state.address),
            relays=self.state.relays,
            commands=lines,
            is_ending=lambda: policy.status is not None,
        )

    def _summarize(self, end: End, follower: Follower, logger: Logger) -> str:
        """Write and print the summary. Return the reason why the run ended."""
        run_state = follower.poller.status.run_state if follower.poller.status else None
        if end.status == "finished" and run_state and not run_state.is_finished and not self.script:
            late = "The budget was raised after the workers had ended. Start `isles up` again to train on."
            end = replace(end, warnings=(*end.warnings, late))
        if end.status == "interrupted" and (invited := sorted(follower.live - follower.view.children.keys())):
            finish = f"{typed_command()} finish {quote(str(self.folder.path))}"
            text = f"These workers train on: {', '.join(invited)}. To end the run for them too: {finish}"
            end = replace(end, warnings=(*end.warnings, text))
        summary = follower.write_summary(
            end,
            wall_seconds=self.state.wall_seconds,
            starts=self.state.num_starts,
            restarts=self.state.restarts,
            num_fragments=self.config.section("sync", SyncSettings).num_fragments,
        )
        model = str(self.folder.result) if self.folder.result.exists() else None
        logger.info("run.finished", status=summary.status, summary=summary.model_dump(mode="json"), model=model)
        self.folder.tidy()
        if self.is_json:
            click.echo(summary.model_dump_json(indent=2))
        else:
            print_summary(self.folder, summary, run_state.budget if run_state else self.budget)
        return summary.text


def device_variables(config: Config, state: State) -> dict[str, str]:
    """Return the variables from which a worker learns who shares its device."""
    up = config.section("up", UpSettings)
    shared = config.section("worker", WorkerSettings).device
    devices = [state.worker_settings.get(f"{name}.device", shared) for name in up.worker_ids for _ in range(up.ranks)]
    evaluator = config.section("evaluator", EvaluatorSettings).device if up.has_evaluator else ""
    return {WORKER_DEVICES_VARIABLE: ",".join(devices), EVALUATOR_DEVICE_VARIABLE: evaluator}


def key_names(folder: RunFolder, config: Config, state: State) -> dict[str, str]:
    """Return the name of each local worker's key."""
    regions = config.section("up", UpSettings).worker_ids
    if state.has_script or not has_private_data(config):
        return {worker: worker for worker in regions}
    data = {worker: state.worker_settings.get(f"{worker}.data") for worker in regions}
    return site_key_names(folder.keys, regions, data)


def commands(folder: RunFolder, config: Config, state: State) -> dict[str, tuple[Role, list[str]]]:
    """Return each child's role and command line by name, in start order."""
    settings = config.section("up", UpSettings)

    def command(role: str, name: str, *own: str, config: Path = folder.config) -> list[str]:
        return [role, *own, "--config", str(config), "--log-file", str(folder.log(name)), "--exit-with-parent"]

    children: dict[str, tuple[Role, list[str]]] = {
        "broker": ("broker", command("broker", "broker")),
    }
    for name in settings.relay_names.values():
        children[name] = ("relay", command("broker", name, config=folder.relay_config(name)))
    children["outer"] = ("outer", command("outer", "outer"))
    for name in settings.outer_names[1:]:
        children[name] = ("outer", command("outer", name, "--id", name))
    if settings.has_evaluator and not state.has_script:
        own = ["--offload"] if settings.ranks > 1 and settings.parallel == "fsdp" else []
        children["evaluator"] = ("evaluator", command("evaluate", "evaluator", *own))
    keys = key_names(folder, config, state)
    for worker, region in settings.worker_ids.items():
        own = ["--id", worker, "--region", region, "--key", str(client_file(folder.keys, keys[worker]))]
        if settings.ranks > 1:
            own += ["--parallel", settings.parallel]
        if region in settings.relay_names:
            own += ["--relay", state.relays[settings.relay_names[region]]]
        own += worker_flags(state.worker_settings, worker)
        own += waiting_flags(config, state.worker_settings, worker)
        children[worker] = ("worker", command("worker", worker, *own))
    return children
