"""Which signals count as a request to stop `isles up`."""

import subprocess
import sys
from signal import SIGINT, SIGTERM

import pytest

from isles.ops.launcher.supervisor import Signals
from isles.ops.processes.child_process import sigterm_blocked


@pytest.mark.parametrize("first", [SIGINT, SIGTERM])
def test_after_the_first_signal_only_ctrl_c_counts(first):
    signals = Signals()
    for number, count in ((first, 1), (SIGTERM, 0), (SIGTERM, 0), (SIGINT, 1)):
        signals._handle_signal(number, None)
        assert signals.take() == count


def test_only_a_child_started_with_sigterm_blocked_survives_it():
    command = [sys.executable, "-c", "import signal; signal.raise_signal(signal.SIGTERM)"]
    with sigterm_blocked():
        assert subprocess.call(command) == 0
    assert subprocess.call(command) == -SIGTERM
