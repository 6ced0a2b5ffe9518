"""Watch a real run whose worker is behind a relay."""

import json
import os
import signal
from contextlib import suppress
from http.client import HTTPException
from urllib.parse import urljoin
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import pytest

from isles.ops.monitor.source import RunSource
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_metrics_silence_and_history_through_a_relay_and_a_broker_crash(small_run):
    flags = "--workers=us=1", "--relays", "--no-evaluator", "--tokens=1G", "--step-seconds=0.1", "--dashboard"
    up = small_run.begin(*flags)
    small_run.wait_for(up, lambda: small_run.count("broker", "broker.started"), "the start")
    with RunSource(small_run.run_dir) as source:

        def wait(description, condition):
            small_run.wait_for(up, lambda: condition(source.view), description)
            return source.view

        before = wait("curves", lambda view: view.eta_seconds and len(view.history.train_loss) > 1)
        [learner] = before.learners
        assert 0 < learner.loss < 6
        assert learner.learning_rate > 0
        assert learner.metrics["gradient_norm"] > 0
        os.kill(small_run.pid("us-0"), signal.SIGSTOP)
        try:
            wait("silence", lambda view: view.learners[0].state == "silent")
        finally:
            os.kill(small_run.pid("us-0"), signal.SIGCONT)
        os.kill(small_run.pid("broker"), signal.SIGKILL)
        wait("the restart", lambda view: sum(one.event == "broker.started" for one in view.events) == 2)
        rounds = source.view.totals.rounds_committed
        wait("more rounds", lambda view: view.totals.rounds_committed > rounds + 2)
        link = next(line.split()[1] for line in up.stdout if line.startswith("Dashboard: "))
        browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
        browser.open(link).close()
        up.terminate()
        verdicts, state = [], {"revision": ""}
        with suppress(OSError, HTTPException):  # until the server ends
            while True:
                with browser.open(urljoin(link, f"api/state?after={state['revision']}"), timeout=WAIT_SECONDS) as reply:
                    state = json.load(reply)
                verdicts.append(state["health"]["verdict"])
        assert set(verdicts[1:]) == {"stopped"}
        assert "missing workers" not in json.dumps(state["sync"])
        up.communicate(timeout=WAIT_SECONDS)
    with RunSource(small_run.run_dir) as source:
        after = source.first(WAIT_SECONDS)
    assert (after.health.verdict, after.learners[0].state) == ("stopped", "left")
    assert after.events[: len(before.events)] == before.events
    assert set(before.history.train_loss) <= set(after.history.train_loss)
