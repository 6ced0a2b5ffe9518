"""What a process takes over from the run record, and what it must bring itself.

The first worker of a run writes the record; everybody later reads it and builds the same model from it. Two things
are never taken from another machine: the name of a task, which would be code to run, and the path of the corpus. The
corpus is compared by its digest instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, TypeVar

from isles.proto.client.connection import Connection, News, raise_if_refused
from isles.proto.client.protocol import Answered, Welcomed, as_error
from isles.proto.client.route import Route
from isles.proto.config.loader import Config, RunSettings
from isles.proto.errors import ConfigError, RefusedError, unanswered
from isles.proto.messages import COUNT_MAX, AskStatus, Hello, Role, Status, Welcome
from isles.proto.run_record import RunRecord, Scalar
from isles.proto.runtime.clock import Clock, SystemClock
from isles.workers.tasks.base import BUILT_IN, BUILT_IN_TASKS, PRETRAINED, Task
from isles.workers.tasks.discovery import load_task
from isles.workers.tasks.settings import TaskSettings
from isles.workers.tasks.sharing import ALWAYS_RECORDED, CUSTOM_PER_WORKER, PER_WORKER, adopt, adopt_custom
from isles.workers.training.identity import Identity, new_incarnation

SLICE_SECONDS: Final = 0.25
"""Longest single wait for the broker: a request to stop is seen within it."""

LEAVE_SECONDS: Final = 2.0
"""For the answer to a LEAVE; without it the broker finds out when the lease has run out."""

_Answer = TypeVar("_Answer", Status, Welcome)

LOCAL_TASK_SETTINGS: Final = frozenset({"corpus"})
"""Settings of a task that say where something is on this machine."""

COMPARED: Final = ALWAYS_RECORDED - PER_WORKER
"""Settings of the built-in tasks that the broker compares; `adopt` compares the rest."""

RECORD_KEYS: Final[Mapping[str, str]] = {
    "run.id": "run",
    "run.seed": "seed",
    "run.task": "task",
    "run.tokens": "budget.tokens",
    "run.rounds": "budget.rounds",
}
"""Settings of a process -> where they stand in the run record; `sync` has its own name there."""


def task_name(config: Config) -> str:
    """Return the task that this process was told to train; `--model` implies `hf`."""
    name = config.section("run", RunSettings).task
    model: str = getattr(config.sections.get("task"), "model", "")
    return PRETRAINED if name == BUILT_IN and model else name


def own_task_settings(config: Config) -> dict[str, Scalar]:
    """Return the task settings that were given explicitly. The defaults of the others depend on the task."""
    return dict(config.sections["task"].model_dump(exclude_unset=True))


def statements(config: Config) -> dict[str, Scalar]:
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


def make_task(record: RunRecord | None, name: str, own: Mapping[str, Scalar]) -> Task:
    """The run's task, or without a record the task of this process's own settings.

    `name` and `own` are this process's settings. Raises ConfigError if the run trains another task or on another
    corpus, and what `load_task` raises.
    """
    if record is None:
        return load_task(name, own)
    if not record.task:
        raise ConfigError(
            f"the run {record.run} was begun by a training loop of its own, not by `isles worker`: only that loop can "
            "join it; for another run start a broker with another --store"
        )
    if record.task != name and not {record.task, name} <= BUILT_IN_TASKS:
        raise ConfigError(
            f"the run {record.run} trains the task {record.task!r}, this process was told {name!r}: a task is code, so "
            f"it is never taken from the network; start this process with --task {record.task!r} if you trust it"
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
            f"the corpus here has the digest {task.corpus_digest[:12] or 'of nothing'}, that of the run {record.run} "
            f"{record.corpus_digest[:12]}: give every process the same files (task.corpus); the default, Python's own "
            "library, is the same only under the same Python version"
        )
    return task


def connect(
    route: Route, role: Role, name: str, *, stated: Mapping[str, Scalar] | None = None, clock: Clock | None = None
) -> Connection:
    """A new incarnation's connection over ZeroMQ; nothing is said yet.

    Raises ConfigError for an address or a key file that cannot be used.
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
    """The record of the run at the broker; None if no worker has started it yet.

    Needs no session, so that no learner is disturbed. Raises UnreachableError after the timeout or a request to stop,
    RefusedError if something in `stated` is not the run's, or the broker will not have this process.
    """
    address, connection = route.address, connect(route, "operator", "reader", clock=clock)

    def read(news: News) -> Status | None:
        if not isinstance(news, Answered):
            return None
        if isinstance(news.reply, Status):
            return news.reply
        raise RefusedError(f"the broker at {address} cannot say which run it serves: {as_error(news.reply).text}")

    try:
        connection.ask(AskStatus(reports_after=COUNT_MAX, wants_record=True))
        status = _wait_for(read, connection, timeout_seconds, address=address, should_stop=should_stop, clock=clock)
    finally:
        connection.close()
    record = status.run_record
    if record is not None and (difference := record.first_difference(dict(stated or {}))):
        raise RefusedError(f"the run {record.run} at {address} is another one: {difference}")
    return record


@contextmanager
def asking_for_id(
    route: Route,
    region: str,
    timeout_seconds: float,
    *,
    incarnation: str,
    should_stop: Callable[[], bool],
) -> Iterator[Identity]:
    """An id that the broker gives to a worker with a key, and what takes it again. Raises as `say_hello`.

    Whoever asks again as the same incarnation is given the same one, until the context is left without an error: that
    says that the id is kept.
    """
    address, connection = route.address, connect(route, "worker", "")
    hello = connection.client.hello
    connection.client.hello = hello.model_copy(update={"region": region, "incarnation": incarnation})
    try:
        welcome = say_hello(connection, timeout_seconds, address=address, should_stop=should_stop)
        if not welcome.rejoin:
            raise RefusedError(f"the broker at {address} gives no ids: name this learner with --id")
        yield Identity(id=welcome.learner, rejoin=welcome.rejoin)
        # This was another incarnation than the one that is to train: no round has to wait for it.
        connection.leave_and_wait(welcome.new_session, LEAVE_SECONDS)
    finally:
        connection.close()


def say_hello(
    connection: Connection, timeout_seconds: float, *, address: str, should_stop: Callable[[], bool]
) -> Welcome:
    """Waits until the broker has let us in, but not once a stop was requested.

    Raises UnreachableError after the timeout or a request to stop, RefusedError or FencedError if it will not.
    """
    connection.start()

    def read(news: News) -> Welcome | None:
        return news.welcome if isinstance(news, Welcomed) else None

    return _wait_for(read, connection, timeout_seconds, address=address, should_stop=should_stop)


def _wait_for(
    read: Callable[[News], _Answer | None],
    connection: Connection,
    timeout_seconds: float,
    *,
    address: str,
    should_stop: Callable[[], bool],
    clock: Clock | None = None,
) -> _Answer:
    """The first answer that `read` finds in the news. Raises as `say_hello`."""
    clock = clock or SystemClock()
    deadline = clock.now() + timeout_seconds
    while (left := deadline - clock.now()) > 0 and not should_stop():
        for news in connection.poll(min(left, SLICE_SECONDS)):
            raise_if_refused(news, address)
            if (answer := read(news)) is not None:
                return answer
    raise unanswered(address, timeout_seconds)
