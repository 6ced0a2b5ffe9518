"""Environment defaults and automatic IDs of `Learner`, against an in-memory broker."""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from isles import Learner
from isles.brokers.service import Broker
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.store import Store
from isles.ops.admin.key_dir import KeyFolder
from isles.proto.client.route import Route
from isles.proto.errors import ConfigError, UnreachableError, UsageError
from isles.proto.observability.logs import ListLogger, SilentLogger
from isles.proto.run.record import Budget, SyncSettings
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.address import DEFAULT_BROKER
from isles.proto.transport.hop_failures import HOP_FAILURES, HopFailure
from isles.proto.transport.memory import MemoryBroker
from isles.workers.learner.environment import default_sync
from isles.workers.learner.identity import Identity

HOME, RELAY = "tcp://home.invalid:7700", "tcp://relay.invalid:7700"
Make = Callable[..., Learner]
SetEnv = Callable[..., None]


def make_learner(**arguments: Any) -> Learner:
    model = nn.Linear(2, 2)
    return Learner(model, torch.optim.SGD(model.parameters(), lr=0.1), **arguments)


@pytest.fixture(autouse=True)
def env(monkeypatch: pytest.MonkeyPatch) -> SetEnv:
    """Clear the ISLES_* variables, and return a function that sets some."""
    for name in [name for name in os.environ if name.startswith("ISLES_")]:
        monkeypatch.delenv(name)

    def set_variables(**values: object) -> None:
        for name, value in values.items():
            monkeypatch.setenv(f"ISLES_{name}", str(value))

    return set_variables


@pytest.fixture
def make(tmp_path: Path, env: SetEnv) -> Iterator[Make]:
    """Run a broker without an outer, and yield a factory of learners that connect to it."""
    env(RUN__TOKENS="10M")
    folder, transport, stop = tmp_path / "store", MemoryBroker(), threading.Event()
    broker = Broker(BrokerSettings(store=folder), transport, Store.open(folder), SystemClock(), SilentLogger())
    thread = threading.Thread(target=broker.run, args=(stop,))
    thread.start()
    yield partial(
        make_learner, connect=transport.connect, sync=SyncSettings(num_fragments=1), drain_timeout_seconds=0.1
    )
    stop.set()
    thread.join()


@pytest.mark.parametrize(
    ("variables", "arguments", "route"),
    [
        ({}, {}, Route(DEFAULT_BROKER)),
        ({"WORKER__BROKER": HOME, "WORKER__KEY": "a.key"}, {}, Route(HOME, Path("a.key"))),
        ({"WORKER__RELAY": RELAY}, {}, Route(None, relay=RELAY)),
        ({"WORKER__BROKER": HOME, "WORKER__RELAY": RELAY}, {}, Route(HOME, relay=RELAY)),
        ({"WORKER__BROKER": "?", "WORKER__RELAY": RELAY}, {"broker": HOME}, Route(HOME)),
        ({"WORKER__KEY": "a.key"}, {"broker": HOME}, Route(HOME, Path("a.key"))),
        ({"WORKER__KEY": "a.key"}, {"broker": Route(HOME)}, Route(HOME)),
        ({"WORKER__KEY": "a.key"}, {"key": None}, Route(DEFAULT_BROKER)),
        ({"WORKER__KEY": "", "WORKER__RELAY": ""}, {}, Route(DEFAULT_BROKER)),
    ],
)
def test_the_route_combines_arguments_and_variables(env: SetEnv, variables: Any, arguments: Any, route: Route) -> None:
    env(**variables)
    assert make_learner(**arguments).engine.options.route == route


def test_variables_supply_name_region_budget_and_folder(env: SetEnv, make: Make, tmp_path: Path) -> None:
    env(WORKER__ID="eu-0", WORKER__REGION="EU", WORKER__CHECKPOINT_DIR=tmp_path)
    learner = make()
    assert not (tmp_path / "eu-0").exists()
    with learner:
        assert (learner.name, learner.engine.options.hello.region, learner.record.budget) == (
            "eu-0",
            "eu",
            Budget(tokens=10**7),
        )
        with pytest.raises(UsageError, match="eu-0"):
            make().start()
    assert (tmp_path / "eu-0" / "checkpoint.json").is_file()


def test_the_budget_may_be_in_rounds(env: SetEnv, make: Make) -> None:
    env(RUN__TOKENS="", RUN__ROUNDS="2k")
    with make() as learner:
        assert learner.record.budget == Budget(rounds=2000)


def test_overridden_and_unrelated_variables_are_not_read(env: SetEnv, make: Make, tmp_path: Path) -> None:
    env(WORKER__ID="?", WORKER__REGION="?", RUN__TOKENS="?", WORKER__THREADS="?", RUN__EPOCHS="?", UNKNOWN="?")
    env(WORKER__CHECKPOINT_DIR=tmp_path / "unused")
    with make(learner="us-0", region="us", budget=Budget(rounds=3), checkpoint_dir=tmp_path / "own") as learner:
        assert (learner.name, learner.record.budget) == ("us-0", Budget(rounds=3))
    assert (tmp_path / "own" / "checkpoint.json").is_file()


def test_budget_and_folder_are_none_if_unset_or_explicitly_none(env: SetEnv, tmp_path: Path) -> None:
    unset = make_learner()
    env(RUN__TOKENS="10M", WORKER__CHECKPOINT_DIR=tmp_path)
    for learner in (unset, make_learner(budget=None, checkpoint_dir=None)):
        assert (learner.engine.options.new_run, learner.engine.options.checkpoint_dir) == (None, None)


@pytest.mark.parametrize("name", ["WORKER__BROKER", "WORKER__ID", "WORKER__REGION", "RUN__TOKENS"])
def test_an_invalid_variable_is_named(env: SetEnv, name: str) -> None:
    env(**{name: "not valid"})
    with pytest.raises(ConfigError, match=f"ISLES_{name}"):
        make_learner()


def test_unnamed_learners_get_distinct_ids(make: Make) -> None:
    with make() as first, make() as second:
        assert first.name != second.name


def test_unnamed_learners_resume_their_own_checkpoints(make: Make, tmp_path: Path) -> None:
    make = partial(make, checkpoint_dir=tmp_path / "checkpoints")
    with make() as first, make() as second:
        first.step(tokens=3)
        second.step(tokens=5)
    assert first.name != second.name
    with make() as third, make() as fourth:
        assert [(one.name, one.tokens) for one in (third, fourth)] == [(first.name, 3), (second.name, 5)]


def test_the_token_count_can_be_set_before_and_after_start(make: Make) -> None:
    learner = make()
    learner.tokens = 40
    with learner:
        learner.step(tokens=2)
        assert learner.tokens == 42
        learner.tokens += 1
        assert learner.state_dict()["tokens"] == 43


def test_a_websocket_failure_reaches_the_learners_log(make: Make) -> None:
    log, address = ListLogger(), "wss://broker.invalid"
    with make(log=log):
        HOP_FAILURES.record(address, HopFailure("tls", "bad certificate", "renew it"))
        HOP_FAILURES.clear(address)
    assert "websocket.failed" in log.events()


def test_a_failed_start_releases_the_id(env: SetEnv, make: Make, tmp_path: Path) -> None:
    env(WORKER__ID="eu-0", WORKER__CHECKPOINT_DIR=tmp_path)
    with pytest.raises(UnreachableError):
        make(should_stop=lambda: True).start()
    with make() as learner:
        assert learner.name == "eu-0"


def test_with_a_key_the_broker_assigns_the_id_once(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    key = KeyFolder(tmp_path / "keys").add("site", "worker", 0)
    identity = Identity(id="site-1", rejoin="a" * 32)
    ask, connect = Mock(return_value=nullcontext(identity)), Mock(side_effect=UnreachableError("mock"))
    monkeypatch.setattr("isles.workers.learner.comm.learner_id.requesting_id", ask)
    monkeypatch.setattr(Route, "connect", connect)
    for _ in range(2):
        with pytest.raises(UnreachableError, match="mock"):
            make_learner(key=key, checkpoint_dir=tmp_path).start()
        hello = connect.call_args.args[0]
        assert (hello.id, hello.rejoin) == (identity.id, identity.rejoin)
    ask.assert_called_once()


def test_an_unknown_sync_variable_is_refused(env: SetEnv) -> None:
    env(SYNC__HAS_CUES="false")
    with pytest.raises(ConfigError, match="ISLES_SYNC__HAS_CUES is not a known setting"):
        default_sync()
