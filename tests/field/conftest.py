"""A ZeroMQ broker in a thread, and fixtures that configure and run the other services."""

import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from isles.brokers import service
from isles.brokers.settings import BrokerSettings
from isles.ops.settings import section_models
from isles.outer import service as outer
from isles.outer.settings import OuterSettings
from isles.proto.config.loader import Config, Override, resolve
from isles.proto.observability.logs import ListLogger
from isles.workers.trainer.training import evaluator, worker


class StopAfter(threading.Event):
    """An event that becomes set after `num_polls` calls of `is_set`."""

    def __init__(self, num_polls: int) -> None:
        super().__init__()
        self._num_left = num_polls

    def is_set(self) -> bool:
        self._num_left -= 1
        return self._num_left < 0


class StopOnceJoined(threading.Event):
    def __init__(self):
        super().__init__()
        self.log = ListLogger()

    def is_set(self):
        return "learner.joined" in self.log.events()


@pytest.fixture
def join() -> Callable[[Config], ListLogger]:
    """Return a function that runs a worker until it has joined, and returns its log."""

    def run(config: Config) -> ListLogger:
        stop = StopOnceJoined()
        worker.serve(config, logger=stop.log, should_stop=stop)
        return stop.log

    return run


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    """The address of a broker without a run."""
    stop, settings = threading.Event(), BrokerSettings(store=tmp_path / "store", port=0)
    keywords = {"logger": ListLogger(), "should_stop": stop}
    thread = threading.Thread(target=service.serve, args=(settings,), kwargs=keywords)
    thread.start()
    path = settings.store / "address"
    while not path.exists():
        assert thread.is_alive()
        thread.join(0.01)
    yield path.read_text(encoding="utf-8").strip()
    stop.set()
    thread.join()


@pytest.fixture
def configure(tmp_path: Path) -> Callable[..., Config]:
    """Return a function that builds the settings of a tiny run for a broker address."""
    corpus = tmp_path / "corpus"
    corpus.mkdir()
    for number in range(20):
        (corpus / f"{number}.txt").write_text("the quick brown fox jumps over the lazy dog\n" * 60, encoding="utf-8")

    def make(address: str, **settings: str) -> Config:
        values = {
            "worker.broker": address, "worker.id": "us-0", "worker.num_shards": "2", "outer.broker": address,
            "worker.drain_timeout_seconds": "0.2", "worker.checkpoint_dir": str(tmp_path / "checkpoints"),
            "outer.id": "outer", "evaluator.broker": address, "evaluator.niceness": "0", "sync.num_fragments": "1",
            "run.tokens": "1000000", "task.corpus": str(corpus), "task.layers": "1", "task.width": "16",
            "task.heads": "1", "task.context": "16", "task.batch_size": "2", "evaluator.save_dir": str(tmp_path),
        }  # fmt: skip
        values |= {key.replace("__", "."): value for key, value in settings.items()}
        return resolve(section_models(), flags=[Override(key, value, "the test") for key, value in values.items()])

    return make


@pytest.fixture
def serve() -> Callable[..., int]:
    """Return a function that runs a service until an event or the n-th stop check, and returns its exit code."""

    def run(role: str, config: Config, when: int | threading.Event, log: ListLogger) -> int:
        stop = StopAfter(when) if isinstance(when, int) else when
        match role:
            case "worker":
                return worker.serve(config, logger=log, should_stop=stop)
            case "evaluator":
                return evaluator.serve(config, logger=log, should_stop=stop)
        return outer.serve(config.section("outer", OuterSettings), logger=log, should_stop=stop)

    return run
