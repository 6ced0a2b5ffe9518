"""Worker processes that share a key each get one ID, even if they are killed during the assignment."""

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from isles.ops.settings import section_models
from isles.proto.config.loader import Override, resolve
from isles.proto.errors import RefusedError
from isles.proto.observability.logs import SilentLogger
from isles.workers.learner.identity import IDENTITY_NAME
from isles.workers.trainer.training.worker import serve
from support.speed import python_path

if TYPE_CHECKING:
    from tests.integration.auth.conftest import BrokerProcess, JsonLines

NUM_WORKERS = 20
POINTS = (
    "before request",
    "after request",
    "on reply",
    "while saving reply",
    "after saving reply",
    "after confirming reply",
)
KILLED = -signal.SIGKILL


class Claimants:
    """Processes that each acquire and hold an ID. See claimants.py."""

    def __init__(self, lines: Callable[[Any], JsonLines]) -> None:
        program = Path(__file__).with_name("claimants.py")
        environment = {key: value for key, value in os.environ.items() if not key.startswith("ISLES_")}
        environment["PYTHONPATH"] = python_path(Path(__file__).parents[2])
        self._process = subprocess.Popen(
            [sys.executable, "-P", str(program)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=environment | {"OMP_NUM_THREADS": "1"},
        )
        assert self._process.stdout is not None
        self._output = lines(self._process.stdout)
        self._num_started = 0

    def start(self, broker: BrokerProcess, folder: Path, point: str = "") -> int:
        """Start a process and return its PID."""
        request = {"address": broker.address, "key": str(broker.key("service")), "folder": str(folder), "point": point}
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(request) + "\n")
        self._process.stdin.flush()
        self._num_started += 1
        self._output.wait_for(lambda _: len(self._all("started")) >= self._num_started)
        return int(self._all("started")[self._num_started - 1]["pid"])

    def _all(self, field: str) -> list[dict[str, Any]]:
        return [line for line in self._output.all() if field in line]

    def claimed(self, pid: int) -> dict[str, Any]:
        """Wait for the identity that a process acquired."""
        found = self._output.wait_for(lambda line: line["pid"] == pid and bool({"id", "error"} & line.keys()))
        assert "error" not in found, found
        return found

    def claim(self, broker: BrokerProcess, folder: Path) -> dict[str, Any]:
        return self.claimed(self.start(broker, folder))

    def code(self, pid: int) -> int:
        """Wait for a process's exit code."""
        return int(self._output.wait_for(lambda line: line["pid"] == pid and "ended" in line)["ended"])

    def kill(self, *claimed: dict[str, Any]) -> None:
        for one in claimed:
            os.kill(one["pid"], signal.SIGKILL)
        for one in claimed:
            assert self.code(one["pid"]) == KILLED

    def close(self) -> None:
        ended = {line["pid"] for line in self._all("ended")}
        for line in self._all("started"):
            if line["pid"] not in ended:
                os.kill(line["pid"], signal.SIGKILL)
        self._process.kill()
        self._process.wait()
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._output.close()


@pytest.fixture(scope="module")
def claimants(read_json_lines: Callable[[Any], JsonLines]) -> Iterator[Claimants]:
    processes = Claimants(read_json_lines)
    yield processes
    processes.close()


def identity(claimed: dict[str, Any]) -> tuple[str, str]:
    return claimed["id"], claimed["rejoin"]


@pytest.mark.long
def test_concurrent_workers_get_distinct_ids_and_keep_them(
    make_broker: Callable[..., BrokerProcess], claimants: Claimants, tmp_path: Path
) -> None:
    broker, volume = make_broker("broker"), tmp_path / "volume"
    started = [claimants.start(broker, volume) for _ in range(NUM_WORKERS)]
    first = [claimants.claimed(pid) for pid in started]
    assert {one["id"] for one in first} == {f"service-{number}" for number in range(1, NUM_WORKERS + 1)}
    assert len({one["rejoin"] for one in first}) == len({one["folder"] for one in first}) == NUM_WORKERS
    assert broker.learners() == {one["id"] for one in first}, "every assigned ID has an owner"
    claimants.kill(*first)
    dead = [tmp_path / point for point in ("after request", "while saving reply")]
    for folder in dead:
        assert claimants.code(claimants.start(broker, folder, folder.name)) == KILLED
    known = broker.learners()
    broker.stop(signal.SIGKILL)
    broker.start()
    late = [claimants.claim(broker, folder) for folder in dead]
    assert broker.learners() == {one["id"] for one in (*first, *late)} >= known, "no id is lost with the broker either"
    started = [claimants.start(broker, volume) for _ in range(NUM_WORKERS)]
    again = [claimants.claimed(pid) for pid in started]
    assert {identity(one) for one in again} == {identity(one) for one in first}
    for one in again:
        broker.join("service", "worker", one["id"], rejoin=one["rejoin"])
    assert len(broker.learners()) == NUM_WORKERS + len(dead)
    claimants.kill(*again, *late)


@pytest.mark.long
@pytest.mark.parametrize("point", POINTS)
def test_killed_worker_keeps_its_assigned_id(
    broker: BrokerProcess, claimants: Claimants, tmp_path: Path, point: str
) -> None:
    before = broker.learners()
    assert claimants.code(claimants.start(broker, tmp_path / "one", point)) == KILLED
    again = claimants.claim(broker, tmp_path / "one")
    assert broker.learners() - before == {again["id"]}, "no id is lost"
    other = claimants.claim(broker, tmp_path / "other")
    assert other["id"] not in {again["id"], *before}, "IDs are unique"
    for one in (again, other):
        broker.join("service", "worker", one["id"], rejoin=one["rejoin"])
    claimants.kill(again, other)


@pytest.mark.long
def test_worker_without_its_folder_gets_a_new_id(broker: BrokerProcess, claimants: Claimants, tmp_path: Path) -> None:
    first = claimants.claim(broker, tmp_path / "volume")
    claimants.kill(first)
    shutil.rmtree(tmp_path / "volume")
    before = broker.learners()
    second = claimants.claim(broker, tmp_path / "volume")
    assert second["id"] not in before
    assert second["rejoin"] != first["rejoin"]
    claimants.kill(second)


def corrupt_token(claimed: dict[str, Any], token: str) -> None:
    path = Path(claimed["folder"]) / IDENTITY_NAME
    path.write_text(json.dumps({"id": claimed["id"], "rejoin": token}), encoding="utf-8")


def train(broker: BrokerProcess, volume: Path, corpus: Path) -> None:
    """Run `isles worker` in this process."""
    corpus.mkdir()
    for number in range(20):
        (corpus / f"{number}.txt").write_text("the quick brown fox jumps over the lazy dog\n" * 60, encoding="utf-8")
    values = {
        "worker.broker": broker.address, "worker.key": str(broker.key("service")), "worker.num_shards": "2",
        "worker.checkpoint_dir": str(volume), "sync.num_fragments": "1", "run.tokens": "1000", "task.layers": "1",
        "task.corpus": str(corpus), "task.width": "16", "task.heads": "1", "task.context": "16", "task.batch_size": "2",
    }  # fmt: skip
    config = resolve(section_models(), flags=[Override(key, value, "the test") for key, value in values.items()])
    serve(config, logger=SilentLogger(), should_stop=threading.Event())


def test_wrong_rejoin_token_is_refused(broker: BrokerProcess, claimants: Claimants, tmp_path: Path) -> None:
    mine, others = claimants.claim(broker, tmp_path / "mine"), claimants.claim(broker, tmp_path / "others")
    claimants.kill(mine)
    for token in ("f0" * 16, others["rejoin"]):
        corrupt_token(mine, token)
        with pytest.raises(RefusedError) as caught:
            train(broker, tmp_path / "mine", tmp_path / token)
        text = str(caught.value)
        assert f"The id {mine['id']} was assigned to another worker with the key service" in text
        assert "rejoin token" in text
        assert "an empty checkpoint folder" in text
        assert "\n" not in text
    before = broker.learners()
    shutil.rmtree(tmp_path / "mine")
    fresh = claimants.claim(broker, tmp_path / "mine")
    assert fresh["id"] not in before
    claimants.kill(fresh, others)


@pytest.mark.long
def test_id_from_another_run_is_accepted_only_if_unassigned(
    broker: BrokerProcess,
    make_broker: Callable[..., BrokerProcess],
    claimants: Claimants,
    tmp_path: Path,
    denied: Callable[[Any], str],
) -> None:
    other = make_broker("other", keys=broker.keys)
    mine = claimants.claim(other, tmp_path / "mine")
    theirs = [claimants.claim(broker, tmp_path / "theirs") for _ in range(2)][1]
    assert mine["id"] in broker.learners()
    text = denied(broker.connect("service", "worker", mine["id"], rejoin=mine["rejoin"]))
    assert f"The id {mine['id']} was assigned to another worker" in text
    other.join("service", "worker", theirs["id"], rejoin=theirs["rejoin"])
    assert theirs["id"] not in {mine["id"], claimants.claim(other, tmp_path / "another")["id"]}
    denied(other.connect("service", "worker", theirs["id"], rejoin="f0" * 16))
