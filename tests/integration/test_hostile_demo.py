"""The hostile-learner benchmark at a small size: an attacker with a worker's key joins and is rejected."""

import importlib.util
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from isles.proto.codec.torch_codec import decode
from support.rounds import Worker, make_model
from support.wait import WAIT_SECONDS

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = ROOT / "benchmarks" / "hostile_demo.py"


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_hostile_learner_is_rejected_without_harming_others(tmp_path: Path) -> None:
    command = [sys.executable, "-P", str(PROGRAM), "--short", "--only", "finite", "--keep", str(tmp_path)]
    command += ["--step-seconds", "0.4"]  # or the run may end while the attacker still imports torch
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=3 * WAIT_SECONDS, cwd=ROOT)
    assert result.returncode == 0, result.stderr
    rows = [line for line in result.stdout.splitlines() if line.startswith("| ")]
    honest, absent, hostile = rows[1:]
    assert honest.startswith("| none |")
    assert absent.startswith("| absent |")
    assert "| 0 | 0 | 0 |" in honest, "nothing rejected, nothing clipped"
    assert hostile.startswith("| not finite |")
    assert "| finite " in hostile
    assert "nothing of the others rejected" in result.stdout


@pytest.fixture
def program() -> Any:
    spec = importlib.util.spec_from_file_location("hostile_demo", PROGRAM)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules["hostile_demo"] = module
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize("codec", ["fp32", "int4"])
def test_attacker_tampers_with_the_payload_but_not_its_own_state(program: Any, codec: Any) -> None:
    work, tampered = torch.linspace(-1.0, 1.0, 210), {}
    for attack in ("sign-flipped", "scaled x100", "random"):
        attacker, worker = program.Attacker(attack, seed=1), Worker(make_model("cpu", shapes=[(210,)]), num_fragments=1)
        worker.model[0].data.sub_(work)
        sent = attacker.encode_delta(worker.take(0, codec), worker.flat)
        tampered[attack] = decode(sent.payload, num_values=210)
        with attacker.installed():
            worker.receive(0, [worker.update(0)], sent.contribution.id, sent.payload)
        worker.deltas.follow(0, is_own=True)
        assert worker.unmerged(0).abs().max() < 0.1
    assert torch.allclose(tampered["sign-flipped"], -work, atol=0.1)
    assert torch.allclose(tampered["scaled x100"], 100.0 * work, atol=10.0)
    norm = torch.linalg.vector_norm
    assert torch.isclose(norm(tampered["random"]), norm(work), rtol=0.05)
