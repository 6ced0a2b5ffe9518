"""Send what a person needs to the Compose service `progress`, which prints it for `up --attach progress`.

What a service prints is also its log, which programs read as JSON. So the text takes a socket in a shared volume, one
connection per message. No running service waits for it: without a listener, a message is only in the log.
"""

import io
import json
import os
import socket
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from isles.ops.advice import container_root
from isles.proto.observability.forwarding import HOME_VARIABLE

SENTENCES: Final = {
    "process.started": "started",
    "process.stopped": "stopped",
    "dashboard.started": "open {url}",
    "child.held": "{text}",
    "requirements.started": "{text}",
    "result.moved": "{text}",
    "broker.lost": "{address} has not answered for {silent_seconds} s.",
    "link.lost": "The broker has not answered for {silent_seconds} s.",
    "learner.expired": "Rounds no longer wait for {learner}.",
}
"""The events that are shown besides warnings and errors, and words for common warnings that have none."""
REGION_SENTENCES: Final = {
    "link.joined": "reached home",
    "link.restored": "reached home again",
    "run.awaited": "waiting for home to start the run",
    "learner.joined": "joined the run",
    "learner.progressed": "",
}
"""The further events of a region on its own machine, which has no follower."""
CHECKS: Final = ("keys", "prepare")
CHECK_SECONDS: Final = 5.0
"""How long one of the `CHECKS` waits to be heard. It starts together with the listener, and its failure ends `up`."""
RETRY_SECONDS: Final = 0.1


def socket_path() -> Path:
    return container_root() / "progress/socket"


def send(text: str, wait_seconds: float = 0.0) -> None:
    """Send a message. Wait up to `wait_seconds` for a listener, and as long again until it has printed the message."""
    deadline = time.monotonic() + wait_seconds
    with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(wait_seconds)
        while connection.connect_ex(str(socket_path().resolve())):
            if time.monotonic() >= deadline or not socket_path().parent.is_dir():
                return
            time.sleep(RETRY_SECONDS)
        connection.sendall(text.encode(errors="replace"))
        connection.shutdown(socket.SHUT_WR)
        connection.recv(1)


def send_event(event: Mapping[str, Any]) -> None:
    """Send a log event, if it is one for a person."""
    is_regional = event["event"] in REGION_SENTENCES and HOME_VARIABLE not in os.environ
    if event.get("level") in ("warning", "error") or event["event"] in SENTENCES or is_regional:
        send(json.dumps(event), CHECK_SECONDS if event["process"] in CHECKS else 0.0)


class CopiedOutput(io.TextIOBase):
    """Standard output that is also sent."""

    def __init__(self) -> None:
        self._stream = sys.stdout

    def write(self, text: str) -> int:
        count = self._stream.write(text)
        self._stream.flush()
        send(text)
        return count
