"""Run the example training loops with real processes."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.ports import free_address
from support.start_barrier import contributors
from support.wait import WAIT_SECONDS

ISLES = [sys.executable, "-P", "-m", "isles.ops.cli.main"]


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    """Start a broker and an outer, and yield the broker's address."""
    address = free_address()
    port = str(address.control_port)
    commands = [
        ["broker", "--log-file=broker.jsonl", "--store", "store", "--port", port],
        ["outer", "--broker", str(address)],
    ]
    processes = [
        subprocess.Popen([*ISLES, *command], cwd=tmp_path, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        for command in commands
    ]
    yield str(address)
    for process in reversed(processes):
        process.terminate()
    try:
        codes = [process.wait(WAIT_SECONDS) for process in processes]
    finally:
        for process in processes:
            process.kill()
    assert codes == [0, 0]


@pytest.mark.soak
def test_example_loop_finishes_with_two_learners(address: str, root: Path, tmp_path: Path, start_together) -> None:
    start_together(2)
    program = [sys.executable, str(root / "examples" / "own_loop.py")]
    learners = [
        subprocess.Popen([*program, name, address, "400000"], cwd=tmp_path, stdout=subprocess.PIPE, text=True)
        for name in ("us-0", "eu-0")
    ]
    try:
        printed = [learner.communicate(timeout=WAIT_SECONDS)[0] for learner in learners]
    finally:
        for learner in learners:
            learner.kill()
    assert [learner.returncode for learner in learners] == [0, 0]
    assert contributors(tmp_path / "broker.jsonl") == {"us-0", "eu-0"}
    assert all(float(text.removeprefix("error ")) < 0.5 for text in printed)


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("example", "metric", "low", "high"),
    [
        pytest.param("trl_sft", "loss", 0, 2.0, marks=pytest.mark.soak),
        pytest.param("transformers_trainer", "loss", 0, 1.0, marks=pytest.mark.soak),
        pytest.param("trl_dpo", "loss", 0, 0.1, marks=pytest.mark.soak),  # 0.69 before training
        pytest.param("trl_grpo", "reward", 0.4, 1, marks=pytest.mark.soak),  # 0.07 before training
        pytest.param("lightning_module", "loss", 0, 0.1, marks=pytest.mark.soak),
        ("accelerate_loop", "loss", 0, 0.1),
        pytest.param("step_loop", "error", 0, 0.01, marks=pytest.mark.soak),
        pytest.param("epoch_loop", "loss", 0, 0.01, marks=pytest.mark.soak),
    ],
)
def test_framework_example_learns_and_finishes(address, root, tmp_path, example, metric, low, high):
    variables = {"ISLES_WORKER__BROKER": address, "HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "hf")}
    variables["ISLES_WORKER__ID"] = "us-0"  # the name seeds the sampling of completions
    result = subprocess.run(
        [sys.executable, root / "examples" / f"{example}.py"],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=WAIT_SECONDS,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert "not the final one" not in result.stderr
    assert low <= float(result.stdout.rpartition(f"{metric} ")[2]) <= high


@pytest.mark.long
def test_the_recommender_learns_and_its_metric_reaches_the_results(root, tmp_path, start_together):
    start_together(2)

    def isles(*words):
        done = subprocess.run(
            [*ISLES, *words], check=False, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_SECONDS
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    script = [sys.executable, str(root / "examples" / "recommender" / "train.py"), "--lr", "0.05"]
    printed = isles("up", "run", "--workers", "2", "--tokens", "300K", "--port", "0", "--", *script)
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    recall = summary["val_metrics"]["recall_at_20"]
    assert recall["first"] < 0.05 < 0.1 < recall["last"]
    assert summary["settings"]["command.--lr"] == summary["settings"]["optimizer.lr"] == "0.05"
    assert summary["val_loss_last"] < summary["val_loss_first"]
    assert f"{recall['first']:.4f} → {recall['last']:.4f}" in printed
    assert f"{recall['last']:.4f}" in isles("compare", "run")
    [region] = summary["bill"]["regions"]
    assert 0 < summary["bill"]["training_seconds"] <= min(summary["wall_seconds"], region["worker_seconds"])
    assert region["bytes_up"] > summary["bytes_up"], "the initial weights count too"
