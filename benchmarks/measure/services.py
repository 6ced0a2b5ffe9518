"""Run a broker and an outer over loopback."""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

ISLES = str(Path(sys.executable).with_name("isles"))


@contextmanager
def services(port: int) -> Iterator[str]:
    """Run a broker with an empty store, and an outer. Yields the broker's address."""
    address = f"tcp://127.0.0.1:{port}"
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        for command in (["broker", "--port", str(port)], ["outer", "--broker", address]):
            process = subprocess.Popen(
                [ISLES, *command], cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
            )
            stack.enter_context(process)
            stack.callback(process.kill)
        yield address
