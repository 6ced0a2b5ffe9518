"""Fail the test that leaves a thread or a child process running, instead of the later test that it would disturb.

Only what this project's code starts counts. Libraries keep threads and servers for the life of the process, and a test
cannot end those. A module's or session's fixture owns whatever the code in its file starts, even during a test.

With `TEST_LEAK_REPORT=FILE`, leaks are appended to that file and fail no test.
"""

import gc
import inspect
import os
import subprocess
import sys
import threading
import time
import weakref
from functools import wraps
from multiprocessing.process import BaseProcess
from pathlib import Path

import pytest

from support.wait import TIME_SCALE, until

ROOT = f"{Path(__file__).resolve().parents[2]}{os.sep}"
REPORT = os.environ.get("TEST_LEAK_REPORT") and Path(os.environ["TEST_LEAK_REPORT"]).resolve()
GRACE_SECONDS = 3 if REPORT else 60 * TIME_SCALE
"""Time for a thread or process that was told to end. Only a leak uses all of it."""
COLLECT_AFTER_SECONDS = 0.1
"""Most threads end sooner, which saves a garbage collection."""
STARTING_METHODS = ((threading.Thread, "start"), (BaseProcess, "start"), (subprocess.Popen, "__init__"))


def is_running(started):
    if isinstance(started, subprocess.Popen):
        return started.poll() is None
    try:
        return started.is_alive()
    except ValueError:  # a closed multiprocessing.Process
        return False


def callers(frame):
    """Yield the frames from `frame` outwards, without those of the standard library and of this module."""
    while frame is not None:
        module = frame.f_globals.get("__name__") or ""
        if module != __name__ and module.partition(".")[0] not in sys.stdlib_module_names:
            yield frame
        frame = frame.f_back


def is_project_file(path):
    return path.startswith(ROOT) and "site-packages" not in path


class Watch:
    """The threads and processes that the project's code starts on behalf of one test."""

    current = None

    def __init__(self, request):
        """Begin in the thread of the test that `request` belongs to."""
        self._request = request
        self._older_threads = set(threading.enumerate()) - {threading.current_thread()}
        self._starts = []
        """Each start's object, place and calling files. References are weak: some pools end when they are collected."""

    def record(self, started):
        """Note that the calling code has started a thread or process."""
        if threading.current_thread() in self._older_threads:
            return
        frames = list(callers(inspect.currentframe().f_back))
        files = [frame.f_code.co_filename for frame in frames]
        if files and is_project_file(files[0]):
            place = f"{files[0].removeprefix(ROOT)}:{frames[0].f_lineno}"
            self._starts.append((weakref.ref(started), place, files))

    def _shared_files(self):
        """Return the files of the fixtures that outlive the test, including those that it has requested by name."""
        definitions = self._request._fixture_defs.values()
        return {inspect.getfile(definition.func) for definition in definitions if definition.scope != "function"}

    def running(self):
        """Map each thread and process that still runs to the place of its start."""
        shared = self._shared_files()
        starts = [(reference(), place) for reference, place, files in self._starts.copy() if shared.isdisjoint(files)]
        return {started: place for started, place in starts if started is not None and is_running(started)}

    def threads(self, prefix=""):
        """List this test's running threads whose names start with `prefix`."""
        threads = [started for started in self.running() if isinstance(started, threading.Thread)]
        return [thread for thread in threads if thread.name.startswith(prefix)]

    def leaks(self, grace_seconds):
        """Give everything time to end, and return what `running` then finds."""
        began = time.monotonic()

        def wait(seconds):
            until(lambda: not self.running() or time.monotonic() - began >= seconds, "threads and processes to end")

        wait(min(grace_seconds, COLLECT_AFTER_SECONDS))
        if self.running():
            gc.collect()
            wait(grace_seconds)
        return self.running()


def recording(method):
    @wraps(method)
    def start(self, *arguments, **options):
        method(self, *arguments, **options)
        if (watch := Watch.current) is not None:
            watch.record(self)

    return start


def record_starts():
    """Make threads and processes report their start. Listing a process's children would cost milliseconds per test."""
    for owner, name in STARTING_METHODS:
        setattr(owner, name, recording(getattr(owner, name)))


@pytest.fixture(autouse=True)
def leak_watch(request):
    """The `Watch` of this test. It is checked after the teardown of the test's other fixtures."""
    num_failed = request.session.testsfailed
    Watch.current = watch = Watch(request)
    yield watch
    try:
        has_failed = request.session.testsfailed > num_failed  # then leaks are expected, and would hide the cause
        leaks = {} if has_failed else watch.leaks(GRACE_SECONDS)
    finally:
        Watch.current = None
    lines = [f"{leak!r}, started at {place}" for leak, place in leaks.items()]
    if lines and REPORT:
        with REPORT.open("a", encoding="utf-8") as file:
            file.writelines(f"{request.node.nodeid}: {line}\n" for line in lines)
    elif lines:
        pytest.fail("\n".join(["The test has left these running:", *lines]), pytrace=False)
