"""Stands in for `ssh`: runs the remote command on this machine, behind a link with a rate and a delay.

The variable PLAN_CHECK_LINK has the link's Mbit/s in each direction and its round trip in milliseconds.
"""

import os
import queue
import subprocess
import sys
import threading
import time
from contextlib import suppress

READ_BYTES = 1 << 14
QUEUE_SECONDS = 0.05
"""The link's buffer. A sender that is further ahead waits."""


def carry(source: int, target: int, mbit: float, delay_seconds: float) -> threading.Thread:
    """Copy one direction until its end. Return the thread that delivers."""
    in_flight: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def send() -> None:
        free_at = 0.0
        while data := os.read(source, READ_BYTES):
            free_at = max(free_at, time.monotonic()) + 8e-6 * len(data) / mbit
            in_flight.put((free_at + delay_seconds, data))
            time.sleep(max(0.0, free_at - QUEUE_SECONDS - time.monotonic()))
        in_flight.put((0.0, b""))

    def deliver() -> None:
        with suppress(BrokenPipeError), open(target, "wb") as file:
            while (item := in_flight.get())[1]:
                time.sleep(max(0.0, item[0] - time.monotonic()))
                file.write(item[1])
                file.flush()

    threading.Thread(target=send, daemon=True).start()
    (thread := threading.Thread(target=deliver, daemon=True)).start()
    return thread


def main() -> int:
    if {"-G", "-O"} & set(sys.argv):  # questions about the ssh config
        return 1
    mbit, milliseconds = map(float, os.environ["PLAN_CHECK_LINK"].split())
    (remote_in, down), (up, remote_out) = os.pipe(), os.pipe()
    process = subprocess.Popen(["/bin/sh", "-c", sys.argv[-1]], stdin=remote_in, stdout=remote_out)
    os.close(remote_in)
    os.close(remote_out)
    carry(0, down, mbit, milliseconds / 2000)
    carry(up, 1, mbit, milliseconds / 2000).join()
    return process.wait()


if __name__ == "__main__":
    sys.exit(main())
