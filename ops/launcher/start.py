"""Start or resume the run of `isles up` in three steps: resolve, check and launch."""

from collections.abc import Mapping, Sequence
from contextlib import closing, nullcontext
from dataclasses import replace
from typing import Any

import click

from isles.ops.admin.reconfigure import format_changes, write_record
from isles.ops.follow.end_lock import await_end_command
from isles.ops.follow.event_command import EventCommand
from isles.ops.follow.outcome import EXIT_CODES
from isles.ops.hosts.logins import Logins
from isles.ops.launcher.checks import check_before_launch
from isles.ops.launcher.next_run import EarlierRun
from isles.ops.launcher.orphans import await_orphans
from isles.ops.launcher.resolve import ResolvedRun, StartRequest, remember_given, resolve_run
from isles.ops.launcher.run_config import bind_to_folder
from isles.ops.launcher.script import plan_script
from isles.ops.launcher.script_version import check_unchanged, recording_script
from isles.ops.launcher.stop_requests import StopRequests
from isles.ops.run_dir import RunFolder
from isles.ops.settings import UpSettings
from isles.proto.config.credentials import redact
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ConfigError, IslesError, UsageError
from isles.proto.runtime.advice import advised
from isles.proto.runtime.clock import SystemClock
lazy from isles.ops.follow.report import print_saved_summary
lazy from isles.ops.launcher.launch import Launch


class StartInterruptedError(IslesError):
    """The launcher was stopped before it had started any process."""

    exit_code = EXIT_CODES["interrupted"]


def start_run(request: StartRequest, limit_seconds: float, on_event: Sequence[str]) -> int:
    """Run `isles up` to its end and return the exit code. A run that has finished only prints its summary.

    Args:
        request: The command line.
        limit_seconds: The time limit, which may be infinite.
        on_event: The command that receives events; empty for none.
    """
    up = request.config.section("up", UpSettings)
    folder = RunFolder(up.run_dir)
    stops = StopRequests(folder, limit_seconds, up.drain_seconds)
    events = EventCommand(on_event, folder, SystemClock())
    end: dict[str, Any] = {}
    num_starts = 0
    await_end_command(folder)  # before locking the folder, which that command may use
    try:
        with folder, stops, closing(Logins()) as logins:
            earlier = folder.read_summary()
            try:
                return _start(request, folder, logins, stops, events)
            except KeyboardInterrupt:
                end = {"status": "interrupted", "text": f"{stops.reason}, before training began", "summary": None}
                raise StartInterruptedError(f"interrupted: {end['text']}") from None
            except Exception as error:
                end = {"status": "failed", "text": redact(str(error)), "summary": None}
                raise
            finally:
                num_starts = _count_starts(folder)
                if (summary := folder.read_summary()) and summary != earlier:
                    end = {"status": summary["status"], "text": summary["text"], "summary": summary}
    finally:
        if end:  # the folder is unlocked by now, so that the command can use it
            events.finish(stops.deadline, lambda: _count_starts(folder) > num_starts, **end)


def _count_starts(folder: RunFolder) -> int:
    try:
        return folder.read_state().num_starts
    except UsageError:
        return 0


def _start(request: StartRequest, folder: RunFolder, logins: Logins, stops: StopRequests, events: EventCommand) -> int:
    await_orphans(folder)
    earlier = EarlierRun.read(RunFolder(request.after), folder) if request.after else None
    if earlier is not None:
        request = replace(request, config=earlier.with_address(request.config))
    run = resolve_run(request, folder, logins)
    if run.final_summary is not None:
        if request.script:
            check_unchanged(request.script, folder)
        return _report_finished(run, run.final_summary, folder, is_json=request.is_json)
    stops.drain_seconds = run.config.section("up", UpSettings).drain_seconds
    check_before_launch(run.config, folder, logins, has_script=bool(request.script))
    if earlier is not None:
        earlier.hand_over(folder)
        run = replace(run, state=earlier.with_ports(run.state))
    return _launch(run, request, folder, logins, stops=stops, events=events)


def _launch(
    run: ResolvedRun,
    request: StartRequest,
    folder: RunFolder,
    logins: Logins,
    *,
    stops: StopRequests,
    events: EventCommand,
) -> int:
    """Store the changes to the run, and run its processes."""
    state = replace(run.state, num_starts=run.state.num_starts + 1)
    config = bind_to_folder(folder, state, run.config, has_port="broker.port" in request.config.stated)
    if run.record is not None and run.changes:
        write_record(folder.store, run.record)
    remember_given(folder, request.config)
    folder.write_epoch_size(run.tokens_per_epoch)
    folder.write_start_flags(request.start_flags)
    script = plan_script(request.script, folder, state, config, run.record) if request.script else None
    launch = Launch(
        folder=folder,
        state=state,
        config=config,
        record=run.record,
        changes=run.changes,
        plan=run.faults,
        budget=run.budget,
        is_json=request.is_json,
        stops=stops,
        events=events,
        script=script,
        has_dashboard=request.has_dashboard,
        logins=logins,
    )
    with recording_script(request.script, folder) if request.script else nullcontext():
        return launch.run()


def _report_finished(run: ResolvedRun, summary: Mapping[str, Any], folder: RunFolder, *, is_json: bool) -> int:
    """Print the summary of a finished run. Raises ConfigError if the command asks for more than that."""
    ineffective = [format_changes(run.changes)] if run.changes else []
    if run.faults is not None:
        ineffective.append("the faults of --chaos")
    if ineffective and summary.get("early_stop"):
        raise ConfigError(
            f"The run in {folder.path} was stopped early, so {' and '.join(ineffective)} would have no effect. First "
            f"go back with {advised('rollback')}, or also raise --early-stopping-patience."
        )
    if ineffective:
        ended = "has reached its budget" if summary.get("progress", 1) >= 1 else f"was ended by {advised('finish')}"
        raise ConfigError(
            f"The run in {folder.path} {ended}, so {' and '.join(ineffective)} would have no "
            "effect. Also raise the budget with --tokens, --rounds or --epochs."
        )
    click.echo(f"Nothing ran: the run in {folder.path} had already finished. This is its summary.", err=True)
    return print_saved_summary(folder, summary, run.config.section("run", RunSettings).budget, is_json=is_json)
