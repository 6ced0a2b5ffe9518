"""Read the run record from the broker and combine it with local settings.

The first worker writes the record, and later processes build the same model from it. A custom task's name is never
taken from it, because that would select code to run. Nor is the corpus path; the corpus is compared by digest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final, TypeVar, cast

from isles.proto.client.connection import ClientEvent, Connection, raise_if_refused
from isles.proto.client.protocol import Answered, Welcomed, as_error
from isles.proto.client.route import Route
from isles.proto.config.loader import Config, RunSettings
from isles.proto.errors import ConfigError, RefusedError, unanswered
from isles.proto.messages import COUNT_MAX, AskStatus, Hello, Role, Status, Welcome
from isles.proto.run_record import RunRecord, Scalar
from isles.proto.runtime.clock import Clock, SystemClock
from isles.workers.identity import Identity, new_incarnation
from isles.workers.tasks.base import BUILT_IN, BUILT_IN_TASKS, PRETRAINED, Task
from isles.workers.tasks.discovery import load_task
from isles.workers.tasks.settings import TaskSettings
from isles.workers.tasks.sharing import ALWAYS_RECORDED, CUSTOM_PER_WORKER, PER_WORKER, adopt, adopt_custom

SLICE_SECONDS: Final = 0.25
"""Longest wait between checks for a stop request."""

LEAVE_SECONDS: Final = 2.0
"""Longest wait for the reply to LEAVE. If LEAVE is lost, the lease expires instead."""

_Answer = TypeVar("_Answer", Status, Welcome)

LOCAL_TASK_SETTINGS: Final = frozenset({"corpus"})
"""Task settings that are local paths."""

COMPARED: Final = ALWAYS_RECORDED - PER_WORKER
"""Settings of the built-in tasks that the broker compares; `adopt` compares the rest."""

RECORD_KEYS: Final[Mapping[str, str]] = {
    "run.id": "run",
    "run.seed": "seed",
    "run.task": "task",
    "run.tokens": "budget.tokens",
    "run.rounds": "budget.rounds",
}
"""Setting -> its key in the run record. The `sync` keys are the same in both."""


def task_name(config: Config) -> str:
    """Return the task that this process was told to train; `--model` implies `hf`."""
    name = config.section("run", RunSettings).task
    model: str = getattr(config.sections.get("task"), "model", "")
    return PRETRAINED if name == BUILT_IN and model else name


def own_task_settings(config: Config) -> dict[str, Scalar]:
    """Return the task settings that were given explicitly. The defaults of the others depend on the task."""
    return dict(config.sections["task"].model_dump(exclude_unset=True))


def explicit_settings(config: Config) -> dict[str, Scalar]:
    """Return the explicit settings that the broker compares with the run record, under the record's keys."""
    is_built_in = isinstance(config.sections.get("task"), TaskSettings)
    stated: dict[str, Scalar] = {}
    for section in ("run", "sync", "task"):
        for name, value in config.stated_in(section).items() if section in config.sections else ():
            key = f"{section}.{name}"
            if section == "sync" or key in RECORD_KEYS:
                stated[RECORD_KEYS.get(key, key)] = task_name(config) if key == "run.task" else value
            elif section == "task" and (
                name in COMPARED if is_built_in else name not in LOCAL_TASK_SETTINGS | CUSTOM_PER_WORKER
            ):
                stated[f"task_settings.{name}"] = value
    return stated


def shared_task_settings(task: Task) -> dict[str, Scalar]:
    """Return a task's settings for the run record: without those that hold on one machine only."""
    settings = getattr(task, "shared_settings", task.settings)
    return {key: value for key, value in settings.items() if key not in LOCAL_TASK_SETTINGS}


def data_messages(task: Task) -> tuple[str, Sequence[str]]:
    """Load the task's data; return a summary, which may be empty, and warnings about what was skipped or cut."""
    return getattr(task, "data_summary", ""), getattr(task, "data_warnings", ())


def make_task(
    record: RunRecord | None,
    name: str,
    own: Mapping[str, Scalar],
    before_weights: Callable[[Task], object] = lambda _: None,
) -> Task:
    """Build the run's task, or the locally configured one if there is no record.

    `name` and `own` are this process's task name and settings. `before_weights` is called with the task before any
    weights are downloaded. Raises ConfigError if the run has another task, corpus or model, and any error of
    `load_task`.
    """
    task = _load(record, name, own)
    before_weights(task)
    if record is not None and record.task == PRETRAINED:
        cast(Any, task).check_model()
    return task


def _load(record: RunRecord | None, name: str, own: Mapping[str, Scalar]) -> Task:
    if record is None:
        return load_task(name, own)
    if not record.task:
        raise ConfigError(
            f"Run {record.run} was started by a custom training loop, not by `isles worker`, so only that loop can "
            "join it. For a new run, start a broker with another --store."
        )
    if record.task != name and not {record.task, name} <= BUILT_IN_TASKS:
        raise ConfigError(
            f"Run {record.run} trains the task {record.task!r}, but this process has {name!r}. A task is code, so it "
            f"is never taken from the network. Pass --task {record.task!r} if you trust it."
        )
    if record.task in BUILT_IN_TASKS:
        return _check_data(record, _adopt_built_in(record, own))
    return _check_data(record, load_task(name, adopt_custom(record.task_settings, own)))


def _adopt_built_in(record: RunRecord, own: Mapping[str, Scalar]) -> Task:
    settings = adopt(record.task_settings, own)
    if "data" in record.task_settings and not settings.get("data"):
        which = "this site's data" if settings.get("private_data") else "a copy of it"
        raise ConfigError(f"Run {record.run} trains on local data. Pass --data with the path of {which}.")
    return load_task(record.task, settings)


def _check_data(record: RunRecord, task: Task) -> Task:
    if record.corpus_digest and task.corpus_digest != record.corpus_digest:
        if record.task in BUILT_IN_TASKS and task.settings.get("data"):
            raise ConfigError(
                f"--data {task.settings['data']} has content digest {task.corpus_digest[:12]}, but the data of run "
                f"{record.run} has {record.corpus_digest[:12]}. Pass copies of the run's --data and --eval-data, or "
                "start a new run; with --private-data each site may have its own."
            )
        raise ConfigError(
            f"The local corpus has digest {task.corpus_digest[:12] or '(none)'}, but run {record.run} has "
            f"{record.corpus_digest[:12]}. Give every process the same files (task.corpus). The default corpus, "
            "Python's standard library, requires the same Python version."
        )
    return task


def connect(
    route: Route, role: Role, name: str, *, stated: Mapping[str, Scalar] | None = None, clock: Clock | None = None
) -> Connection:
    """Create a ZeroMQ connection for a new incarnation, without sending anything.

    Raises ConfigError for an invalid address or key file.
    """
    return route.connect(Hello(role=role, id=name, incarnation=new_incarnation(), stated=dict(stated or {})), clock)


def read_run_record(
    route: Route,
    timeout_seconds: float,
    *,
    stated: Mapping[str, Scalar] | None = None,
    should_stop: Callable[[], bool] = lambda: False,
    clock: Clock | None = None,
) -> RunRecord | None:
    """Return the broker's run record, or None if no run has started.

    Opens no session, so it cannot fence a learner.

    Raises:
        UnreachableError: On timeout or a stop request.
        RefusedError: If `stated` contradicts the run, or the broker refuses this process.
    """
    address, connection = route.address, connect(route, "operator", "reader", clock=clock)

    def read(event: ClientEvent) -> Status | None:
        if not isinstance(event, Answered):
            return None
        if isinstance(event.reply, Status):
            return event.reply
        raise RefusedError(f"The broker at {address} could not report its run: {as_error(event.reply).text}")

    try:
        connection.ask(AskStatus(reports_after=COUNT_MAX, wants_record=True))
        status = _wait_for(read, connection, timeout_seconds, address=address, should_stop=should_stop, clock=clock)
    finally:
        connection.close()
    record = status.run_record
    if record is not None and (difference := record.first_difference(dict(stated or {}))):
        raise RefusedError(f"Run {record.run} at {address} has different settings: {difference}")
    return record


@contextmanager
def requesting_id(
    route: Route,
    region: str,
    timeout_seconds: float,
    *,
    incarnation: str,
    should_stop: Callable[[], bool],
) -> Iterator[Identity]:
    """Yield a broker-assigned learner ID and rejoin token. Requires a key; raises as `say_hello` does.

    The same incarnation gets the same ID until the context exits without an error, which confirms that the ID is saved.
    """
    address, connection = route.address, connect(route, "worker", "")
    hello = connection.client.hello
    connection.client.hello = hello.model_copy(update={"region": region, "incarnation": incarnation})
    try:
        welcome = say_hello(connection, timeout_seconds, address=address, should_stop=should_stop)
        if not welcome.rejoin:
            raise RefusedError(f"The broker at {address} does not assign IDs. Name this learner with --id.")
        yield Identity(id=welcome.learner, rejoin=welcome.rejoin)
        # Training uses another incarnation, so no round should wait for this one.
        connection.leave_and_wait(welcome.new_session, LEAVE_SECONDS)
    finally:
        connection.close()


def say_hello(
    connection: Connection, timeout_seconds: float, *, address: str, should_stop: Callable[[], bool]
) -> Welcome:
    """Send HELLO and wait for WELCOME.

    Raises UnreachableError on timeout or a stop request, and RefusedError or FencedError if the broker refuses.
    """
    connection.start()

    def read(event: ClientEvent) -> Welcome | None:
        return event.welcome if isinstance(event, Welcomed) else None

    return _wait_for(read, connection, timeout_seconds, address=address, should_stop=should_stop)


def _wait_for(
    read: Callable[[ClientEvent], _Answer | None],
    connection: Connection,
    timeout_seconds: float,
    *,
    address: str,
    should_stop: Callable[[], bool],
    clock: Clock | None = None,
) -> _Answer:
    """Return the first answer that `read` extracts from a connection event. Raises as `say_hello` does."""
    clock = clock or SystemClock()
    deadline = clock.now() + timeout_seconds
    while (left := deadline - clock.now()) > 0 and not should_stop():
        for event in connection.poll(min(left, SLICE_SECONDS)):
            raise_if_refused(event, address)
            if (answer := read(event)) is not None:
                return answer
    raise unanswered(address, timeout_seconds)
