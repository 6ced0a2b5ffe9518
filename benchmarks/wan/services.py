"""Run a broker and an outer at the first of the emulated sites, and read the workers' answers."""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, Final

from benchmarks.wan.links import Sites, address
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.processes.child_process import child_environment, isles_command
from isles.proto.auth.keys import KeyRole

BROKER: Final = f"tcp://{address(0)}:7700"
START_SECONDS: Final = 60.0
STOP_SECONDS: Final = 20.0


def read_answer(learner: subprocess.Popen[str]) -> dict[str, Any]:
    assert learner.stdout is not None
    line = learner.stdout.readline()
    if not line:
        raise SystemExit("a learner's process ended; see its message above")
    found: dict[str, Any] = json.loads(line)
    return found


def end(process: subprocess.Popen[Any]) -> None:
    """Wait for a process that was told to stop, and kill it on timeout."""
    try:
        process.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    if process.stdout is not None:
        process.stdout.close()


@contextmanager
def services(sites: Sites, scratch: Path) -> Iterator[Callable[[float], None]]:
    """Run a broker with keys and an outer at the first site. Yield a function to kill the broker for some seconds."""
    keys = KeyFolder(scratch / "keys")
    roles: dict[str, KeyRole] = {f"l{site}": "worker" for site in range(len(sites.namespaces))}
    for name, role in {**roles, "outer": "outer", "operator": "operator"}.items():
        keys.add(name, role, int(time.time()))
    where, _, port = BROKER.rpartition(":")
    store = ["--store", str(scratch / "store"), "--keys", str(keys.path), "--bind", where, "--port", port]
    children: list[subprocess.Popen[Any]] = []

    def restart_broker(outage_seconds: float) -> None:
        children[0].kill()
        children[0].wait()
        time.sleep(outage_seconds)
        children[0] = _service(sites, "broker", store, errors)

    with (scratch / "services.err").open("ab") as errors:
        try:
            children.append(_service(sites, "broker", store, errors))
            _wait_for(scratch / "store" / "address", children[0])
            own = ["--broker", BROKER, "--key", str(keys.path / "outer.key"), "--scratch-dir", str(scratch)]
            children.append(_service(sites, "outer", own, errors))
            yield restart_broker
            if any(child.poll() is not None for child in children):
                raise SystemExit("the broker or the outer ended early; see its message above")
        except Exception, SystemExit:
            print((scratch / "services.err").read_text()[-4000:], file=sys.stderr)
            raise
        finally:
            for child in reversed(children):
                child.terminate()
                end(child)


def _service(sites: Sites, role: str, own: list[str], errors: IO[bytes]) -> subprocess.Popen[Any]:
    command = sites.command(0, isles_command(role, *own, "--log-level", "warning"))
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=errors, stderr=errors, env=child_environment(2))


def _wait_for(path: Path, broker: subprocess.Popen[Any]) -> None:
    deadline = time.monotonic() + START_SECONDS
    while not path.exists():
        if broker.poll() is not None or time.monotonic() >= deadline:
            raise SystemExit("the broker did not start; see its message above")
        time.sleep(0.05)
