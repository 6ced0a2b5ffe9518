"""Read a store's index as another program would: with SQLite's default settings, in a process of its own."""

import subprocess
import sys
from contextlib import contextmanager

from isles.brokers.store.store import INDEX_NAME
from support.wait import WAIT_SECONDS

PROGRAM = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1])
database.execute("BEGIN")
database.execute("SELECT count(*) FROM meta").fetchall()
print(flush=True)
sys.stdin.read()
database.close()
"""


@contextmanager
def snapshot_in_another_process(store):
    """Hold a read transaction for the block."""
    command = [sys.executable, "-S", "-c", PROGRAM, store / INDEX_NAME]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        yield
        process.communicate(timeout=WAIT_SECONDS)
    assert process.returncode == 0


def select_from(store):
    """Run one SELECT. On closing, SQLite deletes the write-ahead log unless another process holds its locks."""
    with snapshot_in_another_process(store):
        pass
