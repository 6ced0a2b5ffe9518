"""A stop during any wait of any process is not an error."""

import signal
import threading
from collections.abc import Callable
from functools import partial

import pytest

from isles.ops.cli import main
from isles.proto.config.loader import Config
from isles.proto.observability.logs import ListLogger
from isles.proto.transport.zmq_transport import ZmqClient

UNREACHABLE = "tcp://127.0.0.1:1"

Configure = Callable[..., Config]
Serve = Callable[..., int]


def check_stop(serve: Serve, role: str, config: Config, num_polls: int) -> None:
    log = ListLogger()
    assert serve(role, config, num_polls, log) == 0
    assert [event for level, event, _ in log.records if level == "error"] == []


@pytest.mark.parametrize("num_polls", [0, 2])
@pytest.mark.parametrize("role", ["worker", "outer", "evaluator"])
def test_stop_while_waiting_for_the_broker_exits_with_0(
    role: str, num_polls: int, configure: Configure, serve: Serve
) -> None:
    check_stop(serve, role, configure(UNREACHABLE), num_polls)


@pytest.mark.long
@pytest.mark.parametrize(
    ("role", "num_polls"),
    [("outer", 1), ("outer", 4), ("evaluator", 1), ("evaluator", 3), *(("worker", number) for number in range(14))],
)
def test_stop_while_waiting_for_the_run_exits_with_0(
    role: str, num_polls: int, address: str, configure: Configure, serve: Serve
) -> None:
    check_stop(serve, role, configure(address), num_polls)


@pytest.mark.parametrize(
    "arguments",
    [
        ["status"],
        ["history"],
        ["replay"],
        ["export", "--output", "model.safetensors"],
        ["init", "--from", "weights.safetensors"],
    ],
)
def test_ctrl_c_while_waiting_for_the_broker_prints_one_line(
    arguments: list[str],
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    signals = [signal.SIGINT]

    def press_ctrl_c(*_: object) -> list[object]:
        if threading.current_thread() is threading.main_thread():
            raise KeyboardInterrupt
        if signals:  # Ctrl-C reaches the main thread, whichever thread polls
            signal.raise_signal(signals.pop())
        return []

    request.addfinalizer(
        partial(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
    )
    monkeypatch.setattr(ZmqClient, "poll", press_ctrl_c)
    assert main.run([*arguments, "--broker", UNREACHABLE]) == main.EXIT_INTERRUPTED
    assert capsys.readouterr().err.split("\n") == ["", "isles: interrupted", ""]
