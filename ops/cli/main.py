"""Entry point of the `isles` command. Commands are imported on use, so `isles --help` loads only click.

A failed command prints a one-line error to standard error. The exit codes are:

    0    success
    1    the command or a check failed
    2    invalid usage or configuration
    3    the broker refused this process
    4    the broker fenced this process
    5    no reply from the broker
    6    the broker's store failed or is damaged
    7    the broker's disk is full
    8    a running broker pruned versions during a replay
    9    this worker is quarantined
    10   out of memory
    11   all ranks of this worker must restart
    12   this worker was without a broker for too long
    13   the GPU is unavailable for now
    70   internal error; the traceback is in the log
    130  interrupted
"""

import errno
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import ModuleType
from typing import Final, NamedTuple
lazy from difflib import get_close_matches

import click

from isles import __version__
from isles.ops.advice import own_forms
from isles.ops.cli.help import add_help
from isles.ops.cli.spellings import add_spellings
from isles.ops.processes import container_log
from isles.proto.runtime.advice import shown_with
from isles.proto.runtime.exit_collection import skip_last_collection
lazy from isles.ops.cli import (
    change,
    chaos,
    check,
    compare,
    dashboard,
    data,
    doctor,
    export,
    finish,
    follow,
    history,
    init,
    invite,
    keys,
    plan,
    quarantine,
    replay,
    rollback,
    sample,
    services,
    simulate,
    status,
    stop,
    store,
    supervise,
    tail,
    up,
)
lazy from isles.proto.config.credentials import redact
lazy from isles.proto.errors import IslesError
lazy from isles.proto.observability.logs import make_logger
lazy from isles.proto.runtime.extras import missing_library
lazy from isles.proto.runtime.platforms import require_posix

EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2
EXIT_INTERNAL_ERROR: Final = 70
"""EX_SOFTWARE of sysexits.h."""
EXIT_INTERRUPTED: Final = 130
CONTAINER_ENTRY: Final = (sys.executable, "-P", "-m", "isles.ops.compose.container", "isles")
RESULT_VARIABLE: Final = "COMPOSE_RESULT_DIR"
"""Set in the Compose services that mount the result folder, to its path on the host."""


class _Entry(NamedTuple):
    load: Callable[[], ModuleType]
    """Imports the command's module, which defines `build(name)`."""
    summary: str


GROUPS: Final[dict[str, dict[str, _Entry]]] = {
    "Train": {
        "up": _Entry(lambda: up, "Run a complete training job, here or on SSH hosts."),
        "data": _Entry(lambda: data, "Preview how a dataset will be read and trained on."),
        "init": _Entry(lambda: init, "Create a run from existing weights."),
        "sample": _Entry(lambda: sample, "Generate text with a trained model."),
        "compare": _Entry(lambda: compare, "Print a table of runs, with their losses and settings."),
        "export": _Entry(lambda: export, "Write the trained model as a folder or a safetensors file."),
    },
    "Deploy across machines": {
        "invite": _Entry(lambda: invite, "Write a file with which another machine joins a run."),
        "broker": _Entry(lambda: services, "Run the broker, which routes and stores updates, or a relay."),
        "outer": _Entry(lambda: services, "Run the outer optimizer, which merges contributions."),
        "worker": _Entry(lambda: services, "Run one training worker."),
        "evaluate": _Entry(lambda: services, "Run an evaluator, which reports validation loss."),
        "supervise": _Entry(lambda: supervise, "Run a worker, evaluator or outer, and restart it if it fails."),
        "follow": _Entry(lambda: follow, "Write the final model and summary of a run without `isles up`."),
        "wait": _Entry(lambda: follow, "Block a script until `isles follow` has written the results."),
        "keys": _Entry(lambda: keys, "Create, list, rotate and revoke authentication keys."),
    },
    "Operate": {
        "status": _Entry(lambda: status, "Show a snapshot of a run's health, progress and workers."),
        "tail": _Entry(lambda: tail, "Print the logs of a run, one readable line per event."),
        "dashboard": _Entry(lambda: dashboard, "Serve a web page and Prometheus metrics for a run."),
        "doctor": _Entry(lambda: doctor, "Diagnose the connection to a broker, or a GPU."),
        "history": _Entry(lambda: history, "List the versions of a run and their inputs."),
        "change": _Entry(lambda: change, "Change a run's budget, learning rate or sync settings."),
        "stop": _Entry(lambda: stop, "Drain and stop a run of `isles up` from any shell."),
        "finish": _Entry(lambda: finish, "End a run early on all of its machines, and save the model."),
        "rollback": _Entry(lambda: rollback, "Take a run back to its weights from before a loss spike."),
        "store": _Entry(lambda: store, "Back up, restore or move a run."),
        "unquarantine": _Entry(lambda: quarantine, "End the quarantine of a worker."),
    },
    "Verify and plan": {
        "check": _Entry(lambda: check, "Check that a run lost no work."),
        "replay": _Entry(lambda: replay, "Recompute stored versions and compare them bit for bit."),
        "chaos": _Entry(lambda: chaos, "Inject faults into a live run and check the result."),
        "simulate": _Entry(lambda: simulate, "Simulate protocol faults or the goodput of a fleet."),
        "plan": _Entry(lambda: plan, "Predict whether a run pays, and the hardware that it needs."),
    },
}
COMMANDS: Final = {name: entry for group in GROUPS.values() for name, entry in group.items()}


class Commands(click.Group):
    """A command group that imports only the command being run."""

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        formatter.write_text(self.help or "")  # without a blank line, so that all commands fit one screen

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        require_posix()
        entry = COMMANDS.get(cmd_name)
        if entry is None:
            return None
        build: Callable[[str], click.Command] = entry.load().build
        return add_help(add_spellings(build(cmd_name)), cmd_name)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        is_unknown = args[0] not in COMMANDS and not ctx.resilient_parsing  # set during shell completion
        if is_unknown and (near := get_close_matches(args[0], COMMANDS, n=1)):
            raise click.UsageError(f"No such command {args[0]!r}. Did you mean {near[0]!r}?", ctx)
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        for number, (heading, group) in enumerate(GROUPS.items()):
            formatter.write_heading(f"\n{heading}" if number else heading)
            with formatter.indentation():
                formatter.write_dl([(name.ljust(width), entry.summary) for name, entry in group.items()])


def _print_version(context: click.Context, _option: click.Parameter, is_wanted: bool) -> None:
    if is_wanted and not context.resilient_parsing:
        click.echo(f"isles {__version__}")
        context.exit()


@click.group(
    cls=Commands,
    options_metavar="[--version]",
    subcommand_metavar="COMMAND [--help] [ARGS]...",
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
@click.help_option("--help-all", hidden=True)
@click.option("--version", is_flag=True, is_eager=True, expose_value=False, callback=_print_version, hidden=True)
@click.help_option("-h", "--help", hidden=True)
def isles() -> None:
    """Train one PyTorch model on machines that may vanish. Try `isles up`."""


def run(arguments: Sequence[str] | None = None, hints: object = None) -> int:
    """Run a command and return its exit code. Errors are printed as one line on standard error.

    `hints` makes a summary's hints from a broker's endpoint, in place of the usual ones.
    """
    with shown_with(own_forms()):
        return _run(arguments, hints)


def _run(arguments: Sequence[str] | None, hints: object) -> int:
    try:
        code = isles.main(args=arguments, prog_name="isles", standalone_mode=False, obj=hints)
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message(), err=True)
        return EXIT_USAGE
    except click.ClickException as error:
        return _report_error(_click_message(error), error.exit_code)
    except IslesError as error:
        return _report_error(str(error), error.exit_code)
    except click.Abort, KeyboardInterrupt:
        return _report_error("interrupted", EXIT_INTERRUPTED)
    except BrokenPipeError:
        # The reader closed the pipe. Prevent a second error when Python flushes at exit.
        sys.stdout = None
        return 0
    except Exception as error:  # noqa: BLE001 - tracebacks go to the log, not to the user
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            return _report_error(f"the disk is full ({error}): free some space and try again", EXIT_FAILED)
        missing = missing_library(error)
        return _report_internal_error(error) if missing is None else _report_error(str(missing), missing.exit_code)
    return code if isinstance(code, int) else 0


def main() -> None:
    """Run the console script."""
    container_log.start(sys.argv[1:])
    if RESULT_VARIABLE in os.environ:  # `docker compose exec` skips the entry point, which applies FLAGS
        os.execv(sys.executable, [*CONTAINER_ENTRY, *sys.argv[1:]])  # noqa: S606 - this interpreter, without a shell
    skip_last_collection()
    sys.exit(run())


def _report_error(text: str, code: int) -> int:
    text = redact(" ".join(text.split()))
    if not container_log.logged("error", "process.failed", error=type(sys.exception()).__name__, text=text):
        with suppress(OSError):  # the exit code still reports the failure
            click.echo(f"isles: {text}", err=True)
    return code


def _click_message(error: click.ClickException) -> str:
    text, is_guessed, guess = error.format_message().partition("Did you mean ")
    text = text.rstrip(" (.")
    if is_guessed:
        return f"{text}; did you mean {guess.rstrip(')')}"
    context = getattr(error, "ctx", None)
    return f"{text}; see `{context.command_path} --help`" if context is not None else text


def _report_internal_error(error: Exception) -> int:
    if not getattr(error, "is_logged", False):
        logger = make_logger("command", "isles")
        logger.error("process.failed", error=type(error).__name__, text=str(error), exc_info=error)
    return _report_error(
        f"unexpected {type(error).__name__}: {error} (internal error; see the log)", EXIT_INTERNAL_ERROR
    )


if __name__ == "__main__":
    main()
