"""Settings of workers and evaluators, the names of learners, and the choice of a device."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch
from pydantic import ValidationError

from isles.proto.errors import ConfigError, UsageError
from isles.proto.transport.address import DEFAULT_BROKER
from isles.workers.learner.devices.selection import choose_device
from isles.workers.learner.identity import host_name, lock_learner_id
from isles.workers.learner.settings import RANK_VARIABLE, WORKER_DEVICES_VARIABLE, EvaluatorSettings, WorkerSettings
from isles.workers.trainer.training.device_memory import neighbours
from support.wait import WAIT_SECONDS


@pytest.mark.parametrize("model", [WorkerSettings, EvaluatorSettings])
def test_every_setting_has_a_default_and_a_description(model: type[WorkerSettings | EvaluatorSettings]) -> None:
    model()
    for name, field in model.model_fields.items():
        assert field.description, name
        assert not field.is_required(), name
        if name.endswith("_seconds"):
            assert "second" in field.description, name


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"broker": "http://somewhere"}, "Use tcp://HOST:PORT"),
        ({"id": "Not A Name"}, "is not a valid name"),
        ({"regoin": "us"}, "Extra inputs"),
        ({"step_seconds": -1}, "greater than or equal to 0"),
        ({"step_seconds": float("inf")}, "finite"),
        ({"checkpoint_seconds": 0}, "greater than 0"),
        ({"device": "tpu"}, "'auto', 'cpu', 'cuda' or 'mps'"),
    ],
)
def test_invalid_worker_setting_names_the_allowed_values(settings: dict[str, object], words: str) -> None:
    with pytest.raises(ValidationError, match=words):
        WorkerSettings.model_validate(settings)


def test_an_evaluator_waits_for_a_run_at_least_as_long_as_for_its_broker() -> None:
    with pytest.raises(ValidationError, match="raise the first or lower the second"):
        EvaluatorSettings(record_timeout_seconds=1.0)


def test_an_evaluator_needs_a_name() -> None:
    with pytest.raises(ValidationError, match="needs a name"):
        EvaluatorSettings(id="")


def test_cpu_and_auto_always_give_a_device() -> None:
    assert choose_device("cpu") == torch.device("cpu")
    assert choose_device("auto").type in {"cpu", "cuda"}


def test_mps_is_used_only_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    assert [choose_device(name).type for name in ("auto", "mps")] == ["cpu", "mps"]
    assert neighbours(torch.device("cpu"), {WORKER_DEVICES_VARIABLE: "auto,mps,auto"}) == (2, False)


@pytest.mark.parametrize(("rank", "index"), [("", 0), ("0", 0), ("6", 2), ("x", 0)])
def test_the_processes_of_a_machine_take_its_gpus_in_turn(
    monkeypatch: pytest.MonkeyPatch, rank: str, index: int
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    current: list[int] = []
    monkeypatch.setattr(torch.cuda, "set_device", current.append)
    monkeypatch.setattr("isles.workers.learner.devices.selection.check_kernels", lambda device: None)
    monkeypatch.setenv(RANK_VARIABLE, rank)
    for name in ("auto", "cuda"):
        assert choose_device(name) == torch.device("cuda", index)
    assert current == [index, index]


def test_missing_device_error_lists_the_available_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(ConfigError, match=r"device = cuda.*only cpu"):
        choose_device("cuda")


@pytest.mark.parametrize(
    ("host", "name"),
    [
        ("node7", "node7"),
        ("Ada's MacBook.local", "ada-s-macbook.local"),
        ("-x-", "x"),
        ("", "worker"),
        ("日本", "worker"),
        ("h" * 80, "h" * 48),
    ],
)
def test_any_host_name_becomes_a_legal_name(host: str, name: str) -> None:
    assert host_name(host) == name


def test_unnamed_workers_get_numbered_ids_and_reuse_them(tmp_path: Path) -> None:
    with lock_learner_id("", tmp_path, host="node7") as first, lock_learner_id("", tmp_path, host="node7") as second:
        assert (first.name, second.name) == ("node7", "node7-2")
        assert first.folder == tmp_path / "node7"
        first.close()
        with lock_learner_id("", tmp_path, host="node7") as again:
            assert again.name == "node7"


def test_locked_id_is_refused(tmp_path: Path) -> None:
    with lock_learner_id("us-0", tmp_path, host="node7"):
        with pytest.raises(UsageError, match=r"Another process.*--id"):
            lock_learner_id("us-0", tmp_path, host="node7")
        lock_learner_id("us-0", tmp_path / "elsewhere", host="node7").close()


FORK = """
import os, sys
from pathlib import Path
from isles.workers.learner.identity import lock_learner_id

lock = lock_learner_id("us-0", Path(sys.argv[1]), host="node7")
has_begun, may_end = os.pipe(), os.pipe()
if os.fork() == 0:
    os.close(may_end[1])
    os.write(has_begun[1], b".")
    os.read(may_end[0], 1)
    os._exit(0)
os.read(has_begun[0], 1)
lock.close()
print(lock_learner_id("us-0", Path(sys.argv[1]), host="node7").name)
"""


def test_forked_data_loader_does_not_keep_the_id_lock(tmp_path: Path) -> None:
    command = [sys.executable, "-P", "-c", FORK, str(tmp_path)]
    result = subprocess.run(command, check=False, capture_output=True, text=True, timeout=WAIT_SECONDS)
    assert result.stdout == "us-0\n", result.stderr


def test_without_a_checkpoint_folder_every_start_is_a_new_learner() -> None:
    first, second = (lock_learner_id("", None, host="node7") for _ in range(2))
    assert first.name != second.name
    assert first.folder is None
    assert lock_learner_id("us-0", None, host="node7").name == "us-0"


def test_a_checkpoint_folder_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(UsageError, match="cannot be written"):
        lock_learner_id("us-0", tmp_path / "file", host="node7")


# -------------------------------------------------------------------------------------------------------------- relays

RELAY = "tcp://10.0.0.5:7700"


@pytest.mark.parametrize("model", [WorkerSettings, EvaluatorSettings])
@pytest.mark.parametrize(
    ("given", "broker", "relay"),
    [
        ({}, DEFAULT_BROKER, None),
        ({"broker": "tcp://home:7700"}, "tcp://home:7700", None),
        ({"relay": RELAY}, None, RELAY),
        ({"relay": RELAY, "broker": "tcp://home:7700"}, "tcp://home:7700", RELAY),
        ({"relay": RELAY, "broker": DEFAULT_BROKER}, DEFAULT_BROKER, RELAY),
    ],
)
def test_with_a_relay_the_home_broker_is_used_only_if_given(
    model: type[WorkerSettings | EvaluatorSettings], given: dict[str, str], broker: str | None, relay: str | None
) -> None:
    settings = model(**given)
    assert (settings.route.broker, settings.route.relay) == (broker, relay)
    assert settings.address == (relay or broker)


@pytest.mark.parametrize("model", [WorkerSettings, EvaluatorSettings])
def test_join_timeout_must_allow_the_fallback_to_the_home_broker(
    model: type[WorkerSettings | EvaluatorSettings],
) -> None:
    short_timeouts = {"join_timeout_seconds": 15.0, "relay_timeout_seconds": 15.0}
    with pytest.raises(ValidationError, match="times out before the fallback to the home broker"):
        model(relay=RELAY, broker="tcp://home:7700", **short_timeouts)
    model(relay=RELAY, **short_timeouts)
    model(broker="tcp://home:7700", **short_timeouts)
