"""A site with a privacy budget is killed again and again, with a real broker and outer."""

import os
import secrets
import subprocess
import sys
from pathlib import Path

import pytest
from repo.test_docs_own_loop import address  # noqa: F401 - fixture

from isles.proto.client.route import Route
from isles.proto.messages import AskHistory, AskStatus, Hello
from isles.proto.runtime.clock import SystemClock
from support import private_site
from support.private_site import BATCH_SIZE, NOISE, SAMPLE_RATE, epsilon_for, epsilon_of
from support.speed import python_path
from support.wait import WAIT_SECONDS, until

pytestmark = pytest.mark.long

STEPS_ALLOWED = 400
STEPS_BEFORE_KILL = (7, 90, 130)


def test_the_epsilon_after_kills_covers_every_step_that_was_sent(address, tmp_path):  # noqa: F811
    hello = Hello(role="operator", id="auditor", incarnation=secrets.token_hex(8))
    connection = Route(address).connect(hello, SystemClock())
    limit, processes = epsilon_for(STEPS_ALLOWED), []

    def ask(message):
        return connection.ask_and_wait(message, WAIT_SECONDS, address=address)

    def steps_sent():
        """Count from the merge records, not from the site's own reports."""
        status = until(lambda: not any((status := ask(AskStatus())).num_pending.values()) and status, "the merge")
        assert status.totals.rejected == status.totals.expired == status.totals.unused == 0
        versions = ask(AskHistory(fragment=0, num_max=256)).versions
        return sum(merged.steps for version in versions if version.recipe for merged in version.recipe.ingredients)

    def start():
        """Return the process, and the epsilon that it resumes with."""
        command = [sys.executable, "-m", private_site.__name__, address, tmp_path, repr(limit)]
        environment = {**os.environ, "PYTHONPATH": python_path(Path(private_site.__file__).parents[1])}
        process = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        processes.append(process)
        return process, float(process.stdout.readline())

    try:
        connection.wait_for_welcome(WAIT_SECONDS, address=address)
        process, epsilon = start()
        assert epsilon == 0
        for num_steps in STEPS_BEFORE_KILL:
            before = steps_sent()
            print(num_steps, file=process.stdin, flush=True)
            until(lambda before=before: steps_sent() > before, "a contribution", [process])
            process.kill()
            process.wait(WAIT_SECONDS)
            process, epsilon = start()
            assert epsilon >= epsilon_of((NOISE, SAMPLE_RATE, steps_sent()))
        epsilon = float(process.communicate(timeout=WAIT_SECONDS)[0])
        assert process.returncode == 0
        sent, status = steps_sent(), ask(AskStatus())
        assert STEPS_ALLOWED - 1.05 * sum(STEPS_BEFORE_KILL) - 20 <= sent <= STEPS_ALLOWED
        assert epsilon_of((NOISE, SAMPLE_RATE, sent)) <= epsilon <= limit
        assert status.totals.tokens_merged == sent * BATCH_SIZE
        assert status.run_state.final_versions
    finally:
        connection.close()
        for process in processes:
            process.kill()
            process.wait(WAIT_SECONDS)
            process.stdin.close()
            process.stdout.close()
