"""Commands from the benchmark driver to its child processes."""

import os
import signal
import threading
from typing import Final

READ_BYTES: Final = 64


class Commands:
    """Receives the parent's commands. This process and its children exit with the parent."""

    def __init__(self) -> None:
        self.go = threading.Event()
        """Set when all learners are ready, so that none waits for another's imports."""
        self.stop = threading.Event()
        threading.Thread(target=self._listen, name="parent", daemon=True).start()

    def _listen(self) -> None:
        """Read descriptor 0 directly. `sys.stdin` is locked during a read, and hivemind's forks close it."""
        events = {b"go": self.go, b"stop": self.stop}
        text = b""
        while more := os.read(0, READ_BYTES):
            *words, text = (text + more).split(b"\n")
            for word in words:
                events[word].set()
        os.killpg(os.getpgid(0), signal.SIGKILL)
