"""The examples for embeddings, speech and diffusion survive kill -9, and their libraries load the results."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.ports import free_address
from support.start_barrier import contributors
from support.wait import WAIT_SECONDS

EXAMPLES = Path(__file__).parents[2] / "examples"

KILLED_ONCE = """
import itertools, os, runpy, signal, sys
from torch.optim.optimizer import register_optimizer_step_post_hook

steps = itertools.count(1)

def kill_first_worker(*_):
    if next(steps) == 10:
        try:
            os.mkdir("killed")
        except FileExistsError:
            return
        os.kill(os.getpid(), signal.SIGKILL)

register_optimizer_step_post_hook(kill_first_worker)
script = sys.argv.pop()
sys.path.insert(0, os.path.dirname(script))
runpy.run_path(script, run_name="__main__")
"""

USES = {
    "sentence_embeddings": """
from sentence_transformers import SentenceTransformer
assert SentenceTransformer(folder).encode(["word1", "word2"]).shape == (2, 16)
""",
    "whisper_seq2seq": """
from transformers import WhisperForConditionalGeneration, WhisperProcessor
inputs = WhisperProcessor.from_pretrained(folder)([0.0] * 8000, sampling_rate=16_000, return_tensors="pt")
assert WhisperForConditionalGeneration.from_pretrained(folder).generate(**inputs, max_new_tokens=3).shape[0] == 1
""",
    "diffusers_unet": """
from diffusers import DDPMPipeline
assert DDPMPipeline.from_pretrained(folder)(num_inference_steps=2).images[0].size == (8, 8)
""",
}


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "num_workers", [pytest.param(1, marks=pytest.mark.long), pytest.param(2, marks=pytest.mark.soak)]
)
@pytest.mark.parametrize(
    "example", [one if one == "whisper_seq2seq" else pytest.param(one, marks=pytest.mark.soak) for one in USES]
)
def test_an_example_survives_a_kill_and_its_result_loads_without_isles(tmp_path, example, num_workers, start_together):
    start_together(num_workers)

    def run(*arguments):
        variables = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "hf")}
        with subprocess.Popen(
            [sys.executable, "-P", *map(str, arguments)],
            cwd=tmp_path,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            try:
                output = process.communicate(timeout=2 * WAIT_SECONDS)[0]
            finally:
                process.terminate()
        assert process.returncode == 0, output
        return output

    (tmp_path / "killed_once.py").write_text(KILLED_ONCE)
    up = ["-m", "isles.ops.cli.main", "up", "run", "--workers", num_workers, "--port", free_address().control_port]
    output = run(*up, "--", sys.executable, "killed_once.py", EXAMPLES / f"{example}.py")
    assert (tmp_path / "killed").exists()
    assert "the budget is reached" in output
    assert len(contributors(tmp_path / "run/logs/broker.jsonl")) == num_workers
    folders = list((tmp_path / "out").iterdir())
    assert len(folders) == num_workers
    run("-c", f"import sys; sys.modules['isles'] = None; folder = {str(folders[0])!r}" + USES[example])
