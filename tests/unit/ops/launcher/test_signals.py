"""Which signals count as a request to stop `isles up`."""

import subprocess
import sys
from signal import SIG_IGN, SIGHUP, SIGINT, SIGTERM, SIGUSR1, getsignal, signal

import pytest

from isles.ops.launcher.supervisor import Signals
from isles.ops.processes.child_process import sigterm_blocked


@pytest.mark.parametrize("first", [SIGINT, SIGTERM, SIGHUP, SIGUSR1])
def test_after_the_first_signal_only_ctrl_c_counts(first):
    signals = Signals()
    for number, count in ((first, 1), (SIGTERM, 0), (SIGHUP, 0), (SIGINT, 1)):
        signals._handle_signal(number, None)
        assert signals.take() == count


def test_a_signal_that_is_ignored_as_under_nohup_stays_ignored():
    before = signal(SIGHUP, SIG_IGN)
    try:
        with Signals():
            assert (getsignal(SIGHUP), getsignal(SIGUSR1)) == (SIG_IGN, getsignal(SIGTERM))
    finally:
        signal(SIGHUP, before)


def test_only_a_child_started_with_sigterm_blocked_survives_it():
    command = [sys.executable, "-c", "import signal; signal.raise_signal(signal.SIGTERM)"]
    with sigterm_blocked():
        assert subprocess.call(command) == 0
    assert subprocess.call(command) == -SIGTERM
