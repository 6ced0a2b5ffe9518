"""Fork minimal workers that each acquire an ID as `isles worker` does, report it, and hold it until killed.

Each line of standard input is a JSON request with `address`, `key`, `folder` and `point`. `point` names the moment at
which the worker kills itself, or is empty. Each line of standard output is a JSON object with `pid` and one of
`started`, `id` (with `rejoin` and `folder`), `error` and `ended`.
"""

import json
import os
import signal
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any

from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Client
from isles.proto.client.route import Route
from isles.proto.errors import IslesError
from isles.proto.messages import Welcome
from isles.proto.transport.zmq_transport import ZmqClient
from isles.workers.learner import identity
from isles.workers.learner.comm import run_record
from support.wait import WAIT_SECONDS


def emit(**fields: object) -> None:
    os.write(1, (json.dumps({"pid": os.getpid()} | fields) + "\n").encode())


def die(*_: object, **__: object) -> Any:
    os.kill(os.getpid(), signal.SIGKILL)


def then_die(before: Callable[..., Any]) -> Callable[..., Any]:
    def run(*arguments: Any, **keywords: Any) -> Any:
        if before(*arguments, **keywords):
            die()
        return False

    return run


def die_at(point: str) -> None:
    handle, replace, leave = Client.handle, Path.replace, Connection.leave_and_wait

    def die_on_welcome(client: Client, message: Any, *arguments: Any) -> Any:
        return die() if isinstance(message, Welcome) else handle(client, message, *arguments)

    def die_on_saving_token(path: Path, target: Any) -> Any:
        return die() if b"rejoin" in path.read_bytes() else replace(path, target)

    def leave_first(*arguments: Any) -> Any:
        leave(*arguments)
        die()

    match point:
        case "before request":
            run_record.say_hello = die
        case "after request":
            ZmqClient.send = then_die(ZmqClient.send)  # type: ignore[method-assign]
        case "on reply":
            Client.handle = die_on_welcome  # type: ignore[assignment, method-assign]
        case "while saving reply":
            Path.replace = die_on_saving_token  # type: ignore[assignment, method-assign]
        case "after saving reply":
            Connection.leave_and_wait = die  # type: ignore[method-assign]
        case "after confirming reply":
            Connection.leave_and_wait = leave_first  # type: ignore[assignment, method-assign]
        case _:
            assert not point, point


def work(address: str, key: str, folder: str, point: str) -> None:
    die_at(point)

    def ask(incarnation: str) -> AbstractContextManager[identity.Identity]:
        return run_record.requesting_id(
            Route(address, Path(key)), "local", WAIT_SECONDS, incarnation=incarnation, should_stop=lambda: False
        )

    worker = identity.Owner(key_name=Path(key).stem, region="local")
    try:
        with identity.lock_assigned_id(Path(folder), ask, worker) as claimed:
            emit(id=claimed.name, rejoin=claimed.rejoin, folder=str(claimed.folder))
            signal.pause()
    except IslesError as error:
        emit(error=str(error))


def reap(*_: object) -> None:
    with suppress(ChildProcessError):
        while (found := os.waitpid(-1, os.WNOHANG))[0]:
            emit(pid=found[0], ended=os.waitstatus_to_exitcode(found[1]))


def main() -> None:
    signal.signal(signal.SIGCHLD, reap)
    for line in sys.stdin:
        request = json.loads(line)
        child = os.fork()
        if not child:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            work(**request)
            os._exit(0)
        emit(pid=child, started=True)


if __name__ == "__main__":
    main()
