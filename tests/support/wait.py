"""The one way to wait in a test, and its one limit.

Pass `WAIT_SECONDS` to calls that block, such as `Event.wait` and `Popen.communicate`. Use `until` where there is
nothing to block on. On a slow machine, `TEST_TIME_SCALE=3` triples this limit and each test's timeout.
"""

import os
import time

TIME_SCALE = float(os.environ.get("TEST_TIME_SCALE", "1"))
WAIT_SECONDS = 300 * TIME_SCALE
"""Enough for a whole training run on a loaded machine. A test that passes never waits this long."""
FIRST_PAUSE_SECONDS = 0.002
LONGEST_PAUSE_SECONDS = 0.1


def until(condition, what, processes=(), *, between=None, pause_seconds=None, details=None, seconds=None):
    """Call `condition` until it returns a true value, and return that value.

    Args:
        condition: A function without arguments.
        what: Completes "waiting for ..." in the failure.
        processes: `Popen` objects that must keep running. The wait fails as soon as one has exited.
        between: A function to call instead of pausing, such as a training step or a poll of a socket.
        pause_seconds: A fixed pause between calls. Use 0 if `condition` blocks or does the work itself. By default
            the pause grows, so that short waits end early and long ones cost little.
        details: A function whose result, such as a log, is shown on any failure, also on the test's own timeout.
        seconds: A limit above `WAIT_SECONDS`, for work that takes many minutes.
    """
    limit_seconds = max(WAIT_SECONDS, (seconds or 0) * TIME_SCALE)
    deadline = time.monotonic() + limit_seconds
    growing_seconds = FIRST_PAUSE_SECONDS
    try:
        while True:
            # Look at these first: a process may fulfil the condition and exit right afterwards.
            exited = [process for process in processes if process.poll() is not None]
            is_late = time.monotonic() > deadline
            if found := condition():
                return found
            if exited:
                raise AssertionError(f"{exited[0].args} exited with {exited[0].returncode}.")
            if is_late:
                raise AssertionError(f"Timed out after {limit_seconds:g} s.")
            if between is not None:
                between()
            else:
                time.sleep(growing_seconds if pause_seconds is None else pause_seconds)
            growing_seconds = min(2 * growing_seconds, LONGEST_PAUSE_SECONDS)
    except BaseException as error:
        error.add_note(f"The test was waiting for {what}.")
        if details is not None:
            error.add_note(str(details()))
        raise


def time_limit(seconds=WAIT_SECONDS):
    """Return a function that says whether `seconds` have passed, for a loop that `until` cannot drive."""
    deadline = time.monotonic() + seconds
    return lambda: time.monotonic() > deadline


def stay_busy(seconds):
    """Stand in for slow work, in a test of a real timeout. Never use it to wait for something to happen."""
    time.sleep(seconds)
