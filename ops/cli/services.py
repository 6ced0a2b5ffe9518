"""The long-running commands `isles broker`, `outer`, `worker` and `evaluate`."""

import atexit
import gc
import importlib
import os
import secrets
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Final

import click

from isles import __version__
from isles.brokers.settings import BrokerSettings
from isles.ops.cli.options import load_config, set_option, setting_options, settings_command, shared_options
from isles.ops.settings import LogSettings
from isles.outer.settings import OuterSettings
from isles.proto.auth.key_files import read_client_key
from isles.proto.config.loader import Config, Override
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ConfigError, IslesError
from isles.proto.observability.declaration import declare
from isles.proto.observability.disclosure import DataUse
from isles.proto.observability.exit_error import rank_field
from isles.proto.observability.forwarding import HOME_VARIABLE
from isles.proto.observability.logs import Logger, identify, make_logger
from isles.proto.runtime.exit_collection import skip_last_collection
from isles.proto.runtime.extras import missing_library, require
from isles.proto.transport.hop_failures import HOP_FAILURES
from isles.workers.learner.devices.allocator import use_expandable_segments
from isles.workers.trainer.data.streaming.retry import PATIENCE, Patience
from isles.workers.trainer.tasks.discovery import check_task
from isles.workers.trainer.tasks.hf_versions import check_hf_versions
from isles.workers.trainer.tasks.settings import TaskSettings
lazy from isles.brokers import service as broker_service

PARENT_GRACE_SECONDS: Final = 5.0
"""Time to shut down after the supervisor dies. The process then exits itself, since nothing else would kill it."""
NAME_TOKEN_BYTES: Final = 8
"""Random bytes in a generated process name."""


@dataclass(frozen=True)
class _Process:
    """Definition of one service command."""

    role: str
    section: str
    others: tuple[tuple[str, str], ...]
    """Additional settings sections, each with its help heading."""
    text: str
    serve: Callable[[Config, Logger, threading.Event], int]


def _serve_broker(config: Config, logger: Logger, should_stop: threading.Event) -> int:
    return broker_service.serve(config.section("broker", BrokerSettings), logger=logger, should_stop=should_stop)


def _serve_outer(config: Config, logger: Logger, should_stop: threading.Event) -> int:
    from isles.outer.service import serve  # noqa: PLC0415 - here, so that `process.loaded` counts it

    require("numpy", "zstandard")  # fail early: the outer imports them only once a run exists
    _log_loaded(logger)
    return serve(config.section("outer", OuterSettings), logger=logger, should_stop=should_stop)


def _serve_worker(config: Config, logger: Logger, should_stop: threading.Event) -> int:
    use_expandable_segments()
    check_task(config.section("run", RunSettings).task)
    with _without_garbage_collection():
        from isles.workers.trainer.training.worker import serve  # noqa: PLC0415

        # Every torch optimizer imports this, which takes as long as torch itself. Count it as import time.
        importlib.import_module("torch._dynamo")
    _log_loaded(logger)
    return serve(config, logger=logger, should_stop=should_stop)


def _serve_evaluator(config: Config, logger: Logger, should_stop: threading.Event) -> int:
    use_expandable_segments()
    check_task(config.section("run", RunSettings).task)
    with _without_garbage_collection():
        from isles.workers.trainer.training.evaluator import serve  # noqa: PLC0415
    _log_loaded(logger)
    return serve(config, logger=logger, should_stop=should_stop)


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Speed up large imports. Their objects live until the exit, so later collections skip them too."""
    skip_last_collection()  # also undoes the freezing, where a library would report it as a leak
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def _log_loaded(logger: Logger) -> None:
    """Log the CPU time spent on imports, which dominates a restart."""
    logger.info("process.loaded", seconds=round(time.process_time(), 3))


RUN_HEADING: Final = "Run (set by the first worker; values given to later processes must match)"
PROCESSES: Final[dict[str, _Process]] = {
    "broker": _Process(
        "broker",
        "broker",
        (),
        "Run the broker, which routes and stores contributions and versions.\n\nAll other processes "
        "connect to it. Acknowledged data survives a crash. It needs no tensor library. With "
        "--upstream, it runs as a regional relay.",
        _serve_broker,
    ),
    "outer": _Process(
        "outer",
        "outer",
        (),
        "Run the outer optimizer, which merges contributions into new global versions.\n\nIts durable "
        "state is on the broker. Several outers divide the fragments, and take over from one that fails.",
        _serve_outer,
    ),
    "worker": _Process(
        "worker",
        "worker",
        (("run", RUN_HEADING), ("sync", "Synchronisation"), ("task", "Model and data")),
        "Run one training worker.\n\nThe first worker creates the run from its settings. Later workers "
        "adopt them from the broker.",
        _serve_worker,
    ),
    "evaluate": _Process(
        "evaluator",
        "evaluator",
        (("run", RUN_HEADING), ("task", "Model and data")),
        "Validate the global parameters while they change, and report the loss to the broker.",
        _serve_evaluator,
    ),
}


def build(name: str) -> click.Command:
    process = PROCESSES[name]
    own = process.section
    declare(DataUse.SHARED if process.role == "outer" else DataUse.AS_RUN)  # before a flag can be refused
    parameters: list[click.Parameter] = setting_options(own, process.role.capitalize(), own=own)
    for section, heading in process.others:
        parameters += setting_options(section, heading, own=own)
    parameters += [*shared_options(), set_option()]
    parameters.append(click.Option(["--exit-with-parent"], is_flag=True, hidden=True))

    def run(
        *, stated: Sequence[Override], config_file: Path | None, assignments: Sequence[str], exit_with_parent: bool
    ) -> int:
        known = [own, "log", *(section for section, _ in process.others)]
        config = load_config(known, file=config_file, stated=stated, assignments=assignments)
        if getattr(task := config.sections.get("task"), "private_data", False):
            declare(DataUse.PRIVATE)
        if isinstance(task, TaskSettings) and task.model:
            check_hf_versions()
        if exit_with_parent:
            os.environ[HOME_VARIABLE] = "1"
            _exit_with_parent()
        return _run(process, config)

    example = f"{own}.{'store' if own == 'broker' else 'broker'}"
    return settings_command(name, process.text, parameters, run, example=example)


def _run(process: _Process, config: Config) -> int:
    """Run a service and log its start and end. Exceptions are logged and re-raised."""
    config = _named(config)
    settings = config.sections[process.section]
    log = config.section("log", LogSettings)
    role = "relay" if getattr(settings, "upstream", None) else process.role
    name = str(getattr(settings, "id", "") or role)
    is_follower = getattr(settings, "parallel", "none") != "none" and os.environ.get("RANK", "0") != "0"
    if is_follower:  # rank 0 logs for the whole worker
        name += f".rank{os.environ['RANK']}"
    logger = make_logger(role, name, file=log.file, level="error" if is_follower else log.level)
    identify(logger, region=getattr(settings, "region", ""))
    HOP_FAILURES.log_with(logger.warning)
    should_stop = stop_on_signals()
    PATIENCE.set(Patience(should_stop))  # a signal also ends the wait for a data source
    logger.info("process.started", version=__version__, settings=settings.model_dump(mode="json"))
    try:
        code = process.serve(config, logger, should_stop)
    except IslesError as error:
        logger.error("process.failed", error=type(error).__name__, text=str(error), **rank_field())
        raise
    except Exception as error:
        if (missing := missing_library(error)) is not None:
            logger.error("process.failed", error=type(missing).__name__, text=str(missing), **rank_field())
            raise missing from error
        logger.error("process.failed", error=type(error).__name__, text=str(error), exc_info=error, **rank_field())
        error.is_logged = True  # type: ignore[attr-defined]
        raise
    logger.info("process.stopped", reason="stopped by a signal" if should_stop.is_set() else "done", code=code)
    return code


def _named(config: Config) -> Config:
    """Give an unnamed outer or relay a name, so that its log lines can be identified."""
    outer, broker = config.sections.get("outer"), config.sections.get("broker")
    if isinstance(outer, OuterSettings):
        named = outer.named(socket.gethostname(), secrets.token_hex(NAME_TOKEN_BYTES))
        return replace(config, sections={**config.sections, "outer": named})
    if isinstance(broker, BrokerSettings):
        key = None
        if broker.upstream_key is not None:
            with suppress(ConfigError):  # the service reports it once logging is set up
                key = read_client_key(broker.upstream_key)
        return replace(config, sections={**config.sections, "broker": broker.named("" if key is None else key.name)})
    return config


def stop_on_signals() -> threading.Event:
    """Return an event set by the first termination signal. Only a second Ctrl-C interrupts the shutdown.

    SIGTERM often arrives twice, from a scheduler and from the supervisor. SIGHUP counts unless it is ignored, as under
    `nohup`.
    """
    should_stop = threading.Event()
    is_signalled = False

    def stop(number: int, _frame: FrameType | None) -> None:
        nonlocal is_signalled
        if not is_signalled:  # a nested signal would deadlock on the event's lock
            is_signalled = True
            should_stop.set()
        if number == signal.SIGINT:
            signal.signal(number, signal.default_int_handler)
        # A job-wide signal also kills DataLoader workers. torch's handler would then raise during the last checkpoint.
        signal.signal(signal.SIGCHLD, lambda *_: None)

    handles_hangup = signal.getsignal(signal.SIGHUP) != signal.SIG_IGN
    for number in (signal.SIGTERM, signal.SIGINT, *([signal.SIGHUP] if handles_hangup else [])):
        signal.signal(number, stop)
    atexit.register(signal.signal, signal.SIGTERM, signal.SIG_IGN)  # Python removes handlers before it unloads modules
    # Data loaders stop their forked workers with SIGTERM and wait for them to exit.
    os.register_at_fork(after_in_child=partial(signal.signal, signal.SIGTERM, signal.SIG_DFL))
    return should_stop


def _exit_with_parent() -> None:
    """Exit when standard input closes. The supervisor holds the other end of the pipe and never writes."""

    def watch() -> None:
        descriptor = sys.stdin.fileno()
        while os.read(descriptor, 4096):
            pass
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(PARENT_GRACE_SECONDS)
        os._exit(1)

    threading.Thread(target=watch, name="parent-watch", daemon=True).start()
