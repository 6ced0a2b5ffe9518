"""Entry point of the Compose services.

It does what a compose file cannot express: hand FLAGS to the services, number the replicas, divide the cores and GPUs
between them, and prevent restarts that cannot succeed. A worker, the evaluator or an outer runs as a supervised child,
and any other command in this process.
"""

import importlib
import itertools
import math
import os
import signal
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import Final, NoReturn

import click

from isles.ops import advice
from isles.ops.cli.main import CONTAINER_ENTRY, EXIT_USAGE, RESULT_VARIABLE, run
from isles.ops.compose.inputs import (
    PATH_SETTINGS,
    PLACE,
    SELINUX_REMEDY,
    USER,
    as_user,
    check_data_dir,
    check_local,
    inputs_of,
)
from isles.ops.compose.owner import Clone, compose_command, project_name
from isles.ops.compose.share import FILE_NAME, Script, Setting, Share
from isles.ops.processes import container_log, foreground
from isles.proto.auth.key_files import read_client_key
from isles.proto.config.credentials import redact
from isles.proto.config.loader import variable_name
from isles.proto.errors import ConfigError, IslesError, UsageError
from isles.proto.observability.declaration import declare
from isles.proto.observability.disclosure import DataUse
from isles.proto.observability.forwarding import HOME_VARIABLE
from isles.proto.observability.logs import Logger, make_logger
from isles.proto.runtime.advice import Forms, shown_with
from isles.proto.runtime.cores import available_cores, has_thread_variable, visible_cores
from isles.proto.runtime.digests import digest_of
from isles.proto.runtime.file_locks import try_lock, wait_for_lock
from isles.workers.learner.settings import (
    EVALUATOR_DEVICE_VARIABLE,
    EVALUATOR_RANK_VARIABLE,
    RANK_VARIABLE,
    WORKER_DEVICES_VARIABLE,
    parse_device,
)
lazy from isles.brokers.settings import BrokerSettings
lazy from isles.brokers.store.places import parse_place
lazy from isles.ops.cli.supervise import supervisor_of
lazy from isles.ops.compose.dashboard import publish
lazy from isles.ops.compose.env import (
    ENV_FILE,
    dropped_text,
    emptied_regions,
    forwarded_values,
    given_variables,
    hide_file,
    unused_variables,
)
lazy from isles.ops.compose.flags import Flags, parse_flags
lazy from isles.ops.compose.forms import forms_of
lazy from isles.ops.compose.links import InputLinks, set_link
lazy from isles.ops.compose.next_run import RunVolumes
lazy from isles.ops.compose.plan import TextLogger, enter_plan, share_of_plan
lazy from isles.ops.compose.prepare import prepare_next, prepare_run, read_run, stated_settings
lazy from isles.ops.compose.progress import serve
lazy from isles.ops.compose.project import entered
lazy from isles.ops.compose.region import Region
lazy from isles.ops.compose.requirements import install, remove_unused
lazy from isles.ops.compose.results import SHARED_UMASK, ComposeHints, share_folder
lazy from isles.ops.compose.script import await_run, execute
lazy from isles.ops.compose.script_edits import journal_of
lazy from isles.ops.compose.script_files import ScriptFiles
lazy from isles.ops.follow.event_command import parse_command
lazy from isles.ops.follow.waiting import wait_for_scripts
lazy from isles.ops.monitor.client import BrokerEndpoint
lazy from isles.ops.monitor.status_poller import poll_broker
lazy from isles.ops.run_dir import RunFolder
lazy from isles.workers.tracking.edits import last_edit
lazy from isles.workers.tracking.working_directory import WorkingDirectory
lazy from isles.workers.trainer.training.run_task import task_kind

ROOT: Final = advice.container_root()
KEYS_DIR: Final = ROOT / "keys"
"""A service's private volume. The service `keys` has all of them below it, each under its service's name."""
PROJECT_DIR: Final = ROOT / "project"
"""In the service `keys`: the host folder with the compose files and `.env`."""
ENV_MASK: Final = ROOT / "masks/env"
"""The link on which the compose file mounts /dev/null."""
INVITE_MASK: Final = ROOT / "masks/invite"
"""The same for the invite of a region on its own machine."""
STORE_DIR: Final = ROOT / "data"
LAST_SETTINGS: Final = ROOT / "checkpoints/_settings.json"
"""In the service `prepare`. The store's own volume may hold no other file."""
OWNER_FILE: Final = ROOT / "checkpoints/_owner.json"
"""In the services `keys` and `prepare`: the clone whose run the volumes hold."""
INPUT_DIR: Final = ROOT / "input"
"""Mount point of the host folder with local models, data and tasks."""
DATA_DIR: Final = ROOT / "dataset"
"""Mount point of the host's DATA_DIR, or else of /dev/null."""
INPUT_VIEW: Final = ROOT / "masks/input"
"""The input folder, in which the links into DATA_DIR work. The service `keys` writes it."""
DATA_PLACE: Final = ROOT / "masks/data"
"""The link on which the compose file mounts DATA_DIR for the workers once more."""
SLOTS_DIR: Final = ROOT / "data/_slots"
"""In the checkpoint volume, which all workers share. No learner ID starts with an underscore."""
ANY_GPU: Final = "auto"
"""Stands for the devices `auto` and `cuda`, with which a worker's slot selects its GPU."""
RESULT_DIR: Final = ROOT / "results"
"""Mount point of the host folder for the model and the summary."""
MODELS_DIR: Final = ROOT / "data/models"
"""The evaluator's models, which the follower mounts at the same path."""
SAVED_DIR: Final = ROOT / "saved"
"""In the service `prepare`: the evaluator's volume."""
SCRIPT_DIR: Final = ROOT / "checkpoints/_script"
"""In the checkpoint volume: what the scripts of a machine share, such as their working directory."""
ENVIRONMENTS_DIR: Final = ROOT / "cache/environments"
FINISHED_FILE: Final = ROOT / "tmp/run-finished"
"""In no volume, so that it belongs to one container. It survives a reboot."""
SHARE_SECONDS: Final = 5.0
UNUSED_SECONDS: Final = 90.0
"""A relay reads its share every `SHARE_SECONDS`, and outlasts the minute in which a removed worker submits its work."""
SUPERVISED_VARIABLE: Final = "SUPERVISED"
"""Set for the child in which a worker, the evaluator or an outer runs."""

SERVICES: Final = frozenset({"broker", "dashboard", "evaluate", "follow", "outer", "progress", "worker"})
"""Commands that succeed if they are stopped. Any other has then not done its work."""
EXIT_TERMINATED: Final = 128 + signal.SIGTERM


class Slots:
    """Numbers the running workers from 0 with file locks, which the kernel releases when a worker dies."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder

    @contextmanager
    def hold(self) -> Iterator[int]:
        """Hold the lowest free slot and yield its number."""
        with ExitStack() as stack:
            with self._mutex():
                files = (stack.enter_context((self._folder / f"{n}.slot").open("a")) for n in itertools.count())
                number, file = next((n, file) for n, file in enumerate(files) if try_lock(file))
            os.set_inheritable(file.fileno(), True)
            yield number

    def count(self) -> int:
        """Count the slots that are held."""
        with self._mutex(), ExitStack() as stack:
            return sum(not try_lock(stack.enter_context(path.open("a"))) for path in self._folder.glob("*.slot"))

    @contextmanager
    def _mutex(self) -> Iterator[None]:
        """Keep `hold` from skipping a free slot that `count` is probing."""
        with (self._folder / "mutex").open("a") as file:
            wait_for_lock(file)
            yield


def main(arguments: Sequence[str]) -> int:
    """Run the isles command in `arguments` and return the container's exit code."""
    command = arguments[0] if arguments else ""
    with suppress(OSError):  # the demo and Hub names need no readable input folder
        os.chdir(INPUT_DIR if command in ("keys", "region", "plan-keys") else _input_folder())  # they update it
    if command == "keys" and "REGIONS" in os.environ:
        return _check_start("keys", lambda: _logging_errors("keys", _deliver_flags) or run(arguments))
    if command == "claim":
        return _logging_errors("keys", _claim)
    if command == "region":
        return _check_start("keys", lambda: _logging_errors("keys", _deliver_region), is_region=True)
    if command == "prepare":
        return _check_start("prepare", lambda: _logging_errors("prepare", _prepare))
    if command == "plan-keys":
        return _logging_errors("keys", _deliver_plan)
    if command == "trial":
        return _logging_errors("plan", partial(_plan, arguments[1:]), TextLogger())
    if command == "progress":
        serve(foreground.socket_path())
    return _run_with_share(command, arguments)


def _input_folder() -> Path:
    return INPUT_VIEW if os.path.isdir(INPUT_VIEW) else INPUT_DIR


def _script_files() -> ScriptFiles:
    return ScriptFiles(WorkingDirectory(INPUT_DIR, SCRIPT_DIR, _input_folder()), RESULT_DIR)


def _run_with_share(command: str, arguments: Sequence[str]) -> int:
    """Run a command with this service's part of FLAGS."""
    is_supervised = command in ("worker", "evaluate", "outer") and {"-h", "--help", "--help-all"}.isdisjoint(arguments)
    computes = is_supervised and command != "outer"
    if (share := Share.read(KEYS_DIR)).is_home:
        os.environ[HOME_VARIABLE] = "1"
    if is_supervised and SUPERVISED_VARIABLE not in os.environ:
        while command == "evaluate" and share.script is not None:  # which validates by itself
            signal.pause()
        return _supervise(arguments, share)
    if kept := share.apply(os.environ):
        text = "This service's own variables take precedence over FLAGS."
        make_logger("container", command).warning("settings.ignored", keys=kept, text=text)
    _set_default("REPLICAS", share.replicas)
    if command == "dashboard" and "DASHBOARD_ADDRESS" in os.environ:
        with suppress(ConfigError):  # the command reports a bad key
            publish(os.environ, KEYS_DIR / "dashboard.key")
    if command == "follow" and foreground.socket_path().parent.is_dir():
        sys.stdout = foreground.CopiedOutput()
    if command in ("export", "sample") and RESULT_DIR.is_dir():
        _use_earlier_inputs(arguments)
    if RESULT_VARIABLE in os.environ:
        return _run_with_results([command, *share.words, *arguments[1:]] if command == "follow" else arguments)
    if command == "broker" and share.is_unused and "--bind" in arguments:
        _await_client(arguments[arguments.index("--bind") + 1].removeprefix("tcp://"))
    if command == "broker" and "--bind" in arguments:
        threading.Thread(target=_leave_when_unused, daemon=True).start()
    if not computes:
        return run(arguments)
    return _run_with_inputs(arguments, share)


def _use_earlier_inputs(arguments: Sequence[str]) -> None:
    """If a command reads an earlier run, replace the inputs from FLAGS by those in that run's summary."""
    os.umask(SHARED_UMASK)
    for before, word in itertools.pairwise(arguments):
        path = Path(word.removeprefix("--run-dir="))
        if before != "--output" and path.parent in (STORE_DIR / "runs", RESULT_DIR / "runs"):
            settings = (RunFolder(RESULT_DIR / "runs" / path.name).read_summary() or {}).get("settings", {})
            for name in PATH_SETTINGS if settings else ():
                os.environ[variable_name(f"task.{name}")] = settings.get(f"task.{name}", "")


def _run_with_inputs(arguments: Sequence[str], share: Share) -> int:
    """Run a worker or the evaluator."""
    if share.script is not None:
        return _logging_errors("worker", partial(_run_script, share, share.script))
    declare(DataUse.AS_RUN)
    try:
        check_local(inputs_of(os.environ), _input_folder())
    except UsageError as error:
        click.echo(f"isles: {error}", err=True)
        return EXIT_USAGE
    if arguments[0] == "worker":
        with _worker_slot(share):
            return run(arguments)
    _list_neighbours(share, Counter())
    _set_default(RANK_VARIABLE, _declared_workers())  # the first GPU without a worker, if there is one
    return run(arguments)


def _run_script(share: Share, script: Script, logger: Logger) -> None:
    with _worker_slot(share):
        files = _script_files()
        if script.requirements:  # while a region waits for home
            install(script.requirements, ENVIRONMENTS_DIR, files.work, logger)
        if DATA_DIR.is_dir():
            os.environ["DATA_DIR"] = str(DATA_DIR)
        SCRIPT_DIR.mkdir(exist_ok=True)
        start = str((KEYS_DIR / FILE_NAME).stat().st_mtime_ns)
        if share.is_home or await_run(SCRIPT_DIR / "last-run", start, logger):
            with entered(script, files, ENVIRONMENTS_DIR, logger):
                execute(script.command)


def _script_version(store: str) -> str:
    return _script_version_at((KEYS_DIR / FILE_NAME).stat().st_mtime_ns, store)


@lru_cache(maxsize=1)
def _script_version_at(_share_time: int, store: str) -> str:
    """Look for edits once for each `docker compose up`, so that saving a file starts no script."""
    script, edit = Share.read(KEYS_DIR).script, last_edit(journal_of(SCRIPT_DIR.parent, store))
    return digest_of((script.model_dump_json() + edit).encode()) if script else ""


def _supervise(arguments: Sequence[str], share: Share) -> int:
    """Run this entry point again as a child, whenever the run needs it, until the container is stopped.

    Every `docker compose up` runs the service `keys`, and a reboot does not. So a new share asks for another try.
    """
    os.environ[SUPERVISED_VARIABLE] = "1"
    supervisor = supervisor_of([*CONTAINER_ENTRY, *arguments], _script_version if share.script else None)
    with ExitStack() as stack:
        if share.script is not None:
            os.umask(SHARED_UMASK)
            stack.enter_context(_script_files().copying(make_logger("supervisor", "worker")))
        retry_file = KEYS_DIR / FILE_NAME
        code = supervisor.run(holds=True, is_container=True, retry_file=retry_file, finished_file=FINISHED_FILE)
    return 0 if supervisor.is_abandoned else code


def _run_with_results(arguments: Sequence[str]) -> int:
    """Run a command in a container that has the host's result folder."""
    os.umask(SHARED_UMASK)
    host_folder, project = Path(os.environ[RESULT_VARIABLE]), project_name()
    endpoints: list[BrokerEndpoint] = []

    def hints(endpoint: BrokerEndpoint) -> ComposeHints:
        endpoints.append(endpoint)
        return ComposeHints(endpoint, mount=RESULT_DIR, host_folder=host_folder, models=MODELS_DIR, project=project)

    code = run(arguments, hints)
    if code == 0 and arguments[0] == "wait" and {"-h", "--help"}.isdisjoint(arguments):
        return _logging_errors("wait", lambda _: _await_files(host_folder, endpoints[0]))
    return code


def _await_files(host_folder: Path, endpoint: BrokerEndpoint) -> None:
    """Wait for what the scripts save after their run has finished, so that `docker compose down` is then safe."""
    if (files := _script_files()).is_running:
        click.echo("Waiting for the script to end.", err=True)
        with closing(poll_broker(endpoint)) as poller:
            if not wait_for_scripts(poller, lambda: files.is_running):
                click.echo(
                    "warning: A worker's container does not respond. Its script's files may be missing.", err=True
                )
    if folder := files.copy():
        click.echo(f"The script's own files are in {host_folder / folder.name}.")


def _check_start(service: str, check: Callable[[], int], *, is_region: bool = False) -> int:
    """Run a check on which `up` depends. If it fails after an earlier start, say what has become of that."""
    what, witness = ("this region", "relay") if is_region else ("the run", "broker")
    has_started, code = os.path.exists(KEYS_DIR / "relay" / FILE_NAME if is_region else LAST_SETTINGS), None
    try:
        return (code := check())
    finally:
        if has_started and code != 0:
            compose = compose_command(project_name())
            text = (
                f"Compose replaces containers before this check, so {what} is now stopped, unless `{compose} ps` lists "
                f"its {witness}. Its state is kept. To resume, correct the error and run `{compose} up --detach`."
            )
            make_logger(service, service).warning("start.refused", text=text)


def _logging_errors(service: str, work: Callable[[Logger], None], logger: Logger | None = None) -> int:
    """Do the work of a service that runs once, and return its exit code."""
    logger = logger or make_logger(service, service)
    try:
        work(logger)
    except (IslesError, click.ClickException) as error:
        text = f"FLAGS: {error.format_message()}" if isinstance(error, click.ClickException) else str(error)
        logger.error("process.failed", error=type(error).__name__, text=redact(text))
        return error.exit_code
    except PermissionError as error:
        text = f"The container has no access to {error.filename}. {SELINUX_REMEDY}"
        logger.error("process.failed", error=type(error).__name__, text=text)
        return EXIT_USAGE
    return 0


def _deliver_region(logger: Logger) -> None:
    """Do the work of the service `keys` on a region's own machine."""
    region = Region.read(PROJECT_DIR)
    hide_file(INPUT_DIR / region.file_name, INVITE_MASK)
    logger.info("keys.delivered", num_keys=len(region.keys), actions=region.deliver(KEYS_DIR, USER))
    os.environ["REGIONS"] = f"{region.invite.region}={_declared_workers()}"
    _deliver_flags(logger, region)


def _deliver_flags(logger: Logger, own_region: Region | None = None) -> None:
    """Check `.env` and FLAGS before any other service starts, and write each service's share."""
    clone, given, compose = Clone.at(PROJECT_DIR), given_variables(PROJECT_DIR), compose_command(project_name())
    clone.check_owns(OWNER_FILE)
    hide_file(INPUT_DIR / ENV_FILE, ENV_MASK)
    for name, text in dropped_text(PROJECT_DIR):
        logger.warning("settings.ignored", keys=[name], text=text)
    counts = dict(entry.split("=") for entry in os.environ["REGIONS"].split())
    flags = _read_flags({region: int(count or 0) for region, count in counts.items()}, given, logger)
    _link_data(clone, logger, has_script=flags.script is not None)
    if own_region is None and flags.script is not None and not _declared_workers():
        text = "No worker here can create a script's run. Add `--set worker.await_run=false` to one region's FLAGS."
        logger.warning("run.awaited", seconds=0.0, text=text)
    if own_region is not None:  # which has no service `prepare`
        variables = dict(os.environ)
        flags.share_of(f"worker-{own_region.invite.region}").apply(variables)
        with as_user():
            inputs = [*inputs_of(variables), *flags.script_inputs]
            check_data_dir(DATA_DIR)
            check_local(inputs, _input_folder(), is_thorough=True, is_built_in=task_kind(flags.config).is_built_in)
    shares = {folder: flags.share_of(folder.name) for folder in KEYS_DIR.iterdir()}
    emptied = {region for region, count in counts.items() if count == "0"} | emptied_regions(PROJECT_DIR)
    for folder, share in shares.items():
        share.clone = clone if folder.name == "prepare" else None
        share.is_home = own_region is None
        share.is_unused = folder.name in {f"relay-{region}" for region in emptied}
        if own_region is not None:
            own_region.complete(folder, share)
        elif folder.name.startswith("worker-"):
            share.settings.append(Setting("worker.follow_any_run", "true", "the machine that defines the run"))
        share.replicas = os.environ.get("REPLICAS", "")
        share.forms = forms_of(folder.name, share, given, compose)
        share.write(folder)
    if os.geteuid() == 0 and RESULT_DIR.is_dir() and (own_region is None or flags.script is not None):
        share_folder(RESULT_DIR, PROJECT_DIR, USER, os.environ.get("RESULT_DIR", "RESULT_DIR"))


def _deliver_plan(logger: Logger) -> None:
    """Do for the service `plan` what `keys` does for the workers, which would reach those of a running run."""
    hide_file(INPUT_DIR / ENV_FILE, ENV_MASK)
    _link_data(Clone.at(PROJECT_DIR), logger, has_script=True)
    counts = {region: int(count or 0) for region, count in (one.split("=") for one in os.environ["REGIONS"].split())}
    try:
        share = share_of_plan(_read_flags(counts, given_variables(PROJECT_DIR), logger))
    except (IslesError, click.ClickException) as error:  # `docker compose run` shows nothing of a dependency's output
        share = Share(refusal=f"FLAGS: {error.format_message() if isinstance(error, click.ClickException) else error}")
    share.write(KEYS_DIR)


def _plan(given: Sequence[str], logger: Logger) -> NoReturn:
    if (share := Share.read(KEYS_DIR)).refusal:
        raise ConfigError(share.refusal)
    if DATA_DIR.is_dir():
        os.environ["DATA_DIR"] = str(DATA_DIR)
    work = WorkingDirectory(INPUT_DIR, ROOT / "tmp/plan", _input_folder())
    sys.exit(run(enter_plan(share, given, work, logger)))


def _read_flags(regions: dict[str, int], given: dict[str, str], logger: Logger) -> Flags:
    """Parse FLAGS, add the values of `--forward-env`, and name the variables in `.env` that nothing reads."""
    forwarded = None
    try:
        with shown_with(Forms(sources=given)):  # this service has no share
            flags = parse_flags(os.environ.get("FLAGS", ""), regions)
        if flags.script is not None:
            forwarded = flags.forwarded
            flags.script.variables = forwarded_values(PROJECT_DIR, forwarded)
        return flags
    finally:  # a misspelt name may be the cause of an error
        for name, remedy in unused_variables(PROJECT_DIR, forwarded).items():
            logger.warning("settings.ignored", keys=[name], text=f"{name} in .env has no effect. {remedy}.")


def _link_data(clone: Clone, logger: Logger, *, has_script: bool) -> None:
    """Write `INPUT_VIEW`. The built-in worker checks the files that it is given, and so needs no other warning."""
    links = InputLinks.of(os.environ, clone.path, INPUT_DIR, DATA_DIR)
    if (text := links.place_data(DATA_PLACE)) and has_script:
        logger.warning("input.unreachable", text=text)
    if not has_script and links.data is None:
        set_link(INPUT_VIEW, links.inputs.inside)
        return
    for text in links.write_view(INPUT_VIEW):
        logger.warning("input.unreachable", text=text)


def _claim(_logger: Logger) -> None:
    Clone.at(PROJECT_DIR).claim(OWNER_FILE)
    click.echo("The run now belongs to this clone. Resume it with its settings and `docker compose up --detach`.")


def _prepare(logger: Logger) -> None:
    os.umask(SHARED_UMASK)
    share = Share.read(KEYS_DIR)
    store = parse_place(os.environ.get(variable_name("broker.index")) or str(STORE_DIR))
    try:
        for program in share.words:  # here, because a follower that refused it would only restart
            parse_command(program)
        check_data_dir(DATA_DIR)
        if share.script is not None and share.script.requirements:  # here, so that `up` fails and nothing moves
            install(share.script.requirements, ENVIRONMENTS_DIR, _script_files().work, logger)
        name = os.environ.get("NEXT_RUN")
        local = store if isinstance(store, Path) else STORE_DIR
        volumes = RunVolumes(local, LAST_SETTINGS, RESULT_DIR, SAVED_DIR, logger)
        if isinstance(store, Path):
            volumes.complete()
            if name:
                prepare = partial(prepare_next, share, logger=logger, input_dir=_input_folder())
                volumes.start_next(name, stated_settings(share), prepare)
        elif name:
            raise UsageError("NEXT_RUN cannot move a run in PostgreSQL. Stop it, and set another COMPOSE_PROJECT_NAME.")
        if read_run(store)[0] is None:  # its follower will set older results aside
            volumes.check_staying(stated_settings(share))
        prepare_run(share, store, LAST_SETTINGS, logger, _input_folder())
    except UsageError as error:
        if os.access(INPUT_DIR, os.X_OK) or PLACE in str(error):
            raise
        cause = f"User {USER} cannot enter {PLACE}, and so finds no local file. Run `chmod o+x .` there"
        raise UsageError(f"{cause}. {SELINUX_REMEDY} The start failed with: {error}") from error
    remove_unused(ENVIRONMENTS_DIR)
    if share.clone is not None:
        share.clone.claim(OWNER_FILE)


def _await_client(host: str) -> None:
    """Keep a relay out of the run until something connects to it, which then connects again.

    A compose file cannot tell ASIA=0 from ASIA=2, so it has the container in both cases.
    """
    port = int(os.environ.get(variable_name("broker.port")) or BrokerSettings().port)
    with socket.create_server((host, port)) as listener:
        listener.accept()[0].close()


def _leave_when_unused() -> None:
    """Stop a relay once its region's number is set to 0. Docker restarts it, and it then waits in `_await_client`."""
    needed_at = math.inf  # a relay that a client has woken stays
    while time.monotonic() - needed_at < UNUSED_SECONDS:
        if not Share.read(KEYS_DIR).is_unused:
            needed_at = time.monotonic()
        time.sleep(SHARE_SECONDS)
    os.kill(os.getpid(), signal.SIGTERM)


@contextmanager
def _worker_slot(share: Share) -> Iterator[None]:
    """Number the workers of each device setting separately, so that the order of their starts changes no GPU's load."""
    device = _device_group(os.environ.get(variable_name("worker.device"), ""))
    with Slots(SLOTS_DIR if device == ANY_GPU else SLOTS_DIR / device).hold() as rank:
        # `--scale` is invisible in a container. While torch loads, replicas started with this one take their slots.
        importlib.import_module("torch" if share.script else "torch._dynamo")
        folders = {ANY_GPU: SLOTS_DIR} | {path.name: path for path in SLOTS_DIR.iterdir() if path.is_dir()}
        running = Counter({name: Slots(folder).count() for name, folder in folders.items()})
        num_workers = max(_declared_workers(), running.total())
        if device != "cpu" and sys.modules["torch"].cuda.device_count():  # WORKER_MEMORY must not be divided
            _list_neighbours(share, running | Counter({device: rank + 1}))
        _set_default(RANK_VARIABLE, rank)
        if invite := os.environ.get(variable_name("worker.invite")):
            with suppress(ConfigError):  # a learner's ID belongs to its key, so a new invite starts afresh
                _set_default(variable_name("worker.checkpoint_dir"), STORE_DIR / read_client_key(Path(invite)).name)
        _set_default(variable_name("run.learners"), num_workers)
        if not has_thread_variable():  # the containers share the host's cores, but each has its own quota
            threads = min(available_cores(), max(1, visible_cores() // num_workers))
            _set_default(variable_name("worker.threads"), threads)
        yield


def _list_neighbours(share: Share, running: Counter[str]) -> None:
    """Set the variables that say who shares a device: the `running` workers, those yet to start, and the evaluator."""
    declared, settings = Counter[str](), iter(share.worker_devices)
    for count in os.environ.get("REPLICAS", "").split():
        declared[_device_group(next(settings, ""))] += int(count)
    # An override file may have given a running worker another device than the declared one.
    devices = [*running.elements(), *(declared - running).elements()][: max(declared.total(), running.total())]
    _set_default(WORKER_DEVICES_VARIABLE, ",".join(sorted(devices, key=lambda name: name != ANY_GPU)))
    _set_default(EVALUATOR_DEVICE_VARIABLE, share.evaluator_device)
    _set_default(EVALUATOR_RANK_VARIABLE, declared.total())


def _device_group(setting: str) -> str:
    with suppress(ValueError):  # the worker reports an invalid setting
        return ANY_GPU if (device := parse_device(setting)) == "cuda" else device
    return ANY_GPU


def _declared_workers() -> int:
    """Add up the replica counts that the compose file lists in REPLICAS."""
    return sum(int(count) for count in os.environ.get("REPLICAS", "").split())


def _set_default(variable: str, value: int | str | Path) -> None:
    os.environ[variable] = os.environ.get(variable) or str(value)


if __name__ == "__main__":
    # The command installs its own handler only later. Without an init, this is PID 1 and would ignore the signal.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0 if SERVICES.intersection(sys.argv[2:3]) else EXIT_TERMINATED))
    # A supervised child's lines pass through its supervisor.
    is_child = SUPERVISED_VARIABLE in os.environ
    container_log.start(sys.argv[2:], is_entry_point=True, observe=None if is_child else foreground.send_event)
    with shown_with(advice.own_forms()):
        sys.exit(main(sys.argv[2:]))  # `isles` stays on the command line, where `ps` and `isles chaos` look for it
