"""Entry point of the Compose services.

It does what a compose file cannot express: hand FLAGS to the services, number the replicas, divide the cores and GPUs
between them, and prevent restarts that cannot succeed. A worker, the evaluator or an outer runs as a supervised child,
and any other command in this process.
"""

import os
import signal
import sys
import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

import click

from isles.ops import advice
from isles.ops.cli.main import CONTAINER_ENTRY, EXIT_USAGE, RESULT_VARIABLE, run
from isles.ops.compose import mounts
from isles.ops.compose.failures import check_start, logging_errors
from isles.ops.compose.inputs import check_local, inputs_of
from isles.ops.compose.share import FILE_NAME, Share
from isles.ops.compose.slots import place_evaluator, set_default, worker_slot
from isles.ops.processes import container_log, foreground
from isles.proto.errors import ConfigError, UsageError
from isles.proto.observability.declaration import declare
from isles.proto.observability.disclosure import DataUse
from isles.proto.observability.forwarding import HOME_VARIABLE
from isles.proto.observability.logs import make_logger
from isles.proto.runtime.advice import shown_with
lazy from isles.ops.cli.supervise import supervisor_of
lazy from isles.ops.compose.dashboard import publish
lazy from isles.ops.compose.idle_relay import await_client, leave_when_unused
lazy from isles.ops.compose.keys_service import claim, deliver_flags, deliver_plan, deliver_region
lazy from isles.ops.compose.plan import TextLogger, run_plan
lazy from isles.ops.compose.prepare_service import prepare_start
lazy from isles.ops.compose.progress import serve
lazy from isles.ops.compose.result_commands import run_with_results, use_earlier_inputs
lazy from isles.ops.compose.results import SHARED_UMASK
lazy from isles.ops.compose.script_worker import run_script, script_files, script_version

SUPERVISED_VARIABLE: Final = "SUPERVISED"
"""Set for the child in which a worker, the evaluator or an outer runs."""

SERVICES: Final = frozenset({"broker", "dashboard", "evaluate", "follow", "outer", "progress", "worker"})
"""Commands that succeed if they are stopped. Any other has then not done its work."""
EXIT_TERMINATED: Final = 128 + signal.SIGTERM


def main(arguments: Sequence[str]) -> int:
    """Run the isles command in `arguments` and return the container's exit code."""
    command = arguments[0] if arguments else ""
    updates_view = command in ("keys", "region", "plan-keys")
    with suppress(OSError):  # the demo and Hub names need no readable input folder
        os.chdir(mounts.INPUT_DIR if updates_view else mounts.input_folder())
    if command == "keys" and "REGIONS" in os.environ:
        return check_start("keys", lambda: logging_errors("keys", deliver_flags) or run(arguments))
    if command == "claim":
        return logging_errors("keys", claim)
    if command == "region":
        return check_start("keys", lambda: logging_errors("keys", deliver_region), is_region=True)
    if command == "prepare":
        return check_start("prepare", lambda: logging_errors("prepare", prepare_start))
    if command == "plan-keys":
        return logging_errors("keys", deliver_plan)
    if command == "trial":
        return logging_errors("plan", partial(run_plan, arguments[1:]), TextLogger())
    if command == "progress":
        serve(foreground.socket_path())
    return _run_with_share(command, arguments)


def _run_with_share(command: str, arguments: Sequence[str]) -> int:
    """Run a command with this service's part of FLAGS."""
    is_supervised = command in ("worker", "evaluate", "outer") and {"-h", "--help", "--help-all"}.isdisjoint(arguments)
    computes = is_supervised and command != "outer"
    if (share := Share.read(mounts.KEYS_DIR)).is_home:
        os.environ[HOME_VARIABLE] = "1"
    if is_supervised and SUPERVISED_VARIABLE not in os.environ:
        while command == "evaluate" and share.script is not None:  # which validates by itself
            signal.pause()
        return _supervise(arguments, share)
    if kept := share.apply(os.environ):
        text = "This service's own variables take precedence over FLAGS."
        make_logger("container", command).warning("settings.ignored", keys=kept, text=text)
    set_default("REPLICAS", share.replicas)
    if command == "dashboard" and "DASHBOARD_ADDRESS" in os.environ:
        with suppress(ConfigError):  # the command reports a bad key
            publish(os.environ, mounts.KEYS_DIR / "dashboard.key")
    if command == "follow" and foreground.socket_path().parent.is_dir():
        sys.stdout = foreground.CopiedOutput()
    if command in ("export", "sample") and mounts.RESULT_DIR.is_dir():
        use_earlier_inputs(arguments)
    if RESULT_VARIABLE in os.environ:
        return run_with_results([command, *share.words, *arguments[1:]] if command == "follow" else arguments)
    if command == "broker" and share.is_unused and "--bind" in arguments:
        await_client(arguments[arguments.index("--bind") + 1].removeprefix("tcp://"))
    if command == "broker" and "--bind" in arguments:
        threading.Thread(target=leave_when_unused, daemon=True).start()
    if not computes:
        return run(arguments)
    return _run_with_inputs(arguments, share)


def _run_with_inputs(arguments: Sequence[str], share: Share) -> int:
    """Run a worker or the evaluator."""
    if share.script is not None:
        return logging_errors("worker", partial(run_script, share, share.script))
    declare(DataUse.AS_RUN)
    try:
        check_local(inputs_of(os.environ), mounts.input_folder())
    except UsageError as error:
        click.echo(f"isles: {error}", err=True)
        return EXIT_USAGE
    if arguments[0] == "worker":
        with worker_slot(share):
            return run(arguments)
    place_evaluator(share)
    return run(arguments)


def _supervise(arguments: Sequence[str], share: Share) -> int:
    """Run this entry point again as a child, whenever the run needs it, until the container is stopped.

    Every `docker compose up` runs the service `keys`, and a reboot does not. So a new share asks for another try.
    """
    os.environ[SUPERVISED_VARIABLE] = "1"
    supervisor = supervisor_of([*CONTAINER_ENTRY, *arguments], script_version if share.script else None)
    with ExitStack() as stack:
        if share.script is not None:
            os.umask(SHARED_UMASK)
            stack.enter_context(script_files().copying(make_logger("supervisor", "worker")))
        retry_file = mounts.KEYS_DIR / FILE_NAME
        code = supervisor.run(holds=True, is_container=True, retry_file=retry_file, finished_file=mounts.FINISHED_FILE)
    return 0 if supervisor.is_abandoned else code


if __name__ == "__main__":
    # The command installs its own handler only later. Without an init, this is PID 1 and would ignore the signal.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0 if SERVICES.intersection(sys.argv[2:3]) else EXIT_TERMINATED))
    # A supervised child's lines pass through its supervisor.
    is_child = SUPERVISED_VARIABLE in os.environ
    container_log.start(sys.argv[2:], is_entry_point=True, observe=None if is_child else foreground.send_event)
    with shown_with(advice.own_forms()):
        sys.exit(main(sys.argv[2:]))  # `isles` stays on the command line, where `ps` and `isles chaos` look for it
