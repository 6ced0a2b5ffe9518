"""One rank of a fake process group builds its part of a 12 B model. The test runs this file to measure that rank."""

import json
import math
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import transformers
from torch import distributed as dist

from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.parallel.model import ShardedModel
from isles.workers.trainer.training.parallel.ranks import Ranks

# This file also runs as a script, which cannot import the mark from `support`.
pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"), pytest.mark.cold_start]

CONFIG = {"hidden_size": 5120, "intermediate_size": 14336, "num_hidden_layers": 40, "head_dim": 128}
VOCABULARY = 131072
NUM_RANKS = 128
LIBRARY_BYTES = 200 << 20
"""For the modules that are imported on the way, and the small tensors."""
LAYER_BYTES = 4 * 272_640_000
EMBEDDING_BYTES = 4 * VOCABULARY * CONFIG["hidden_size"]


def write_checkpoint(folder, **changes):
    """Write a bf16 checkpoint of zeros as sparse files, which take no disk space."""
    from support.architectures import byte_tokenizer

    config = transformers.MistralConfig(**CONFIG | {"vocab_size": VOCABULARY} | changes)
    config.save_pretrained(folder)
    byte_tokenizer().save_pretrained(folder)
    with torch.device("meta"):
        tensors = list(transformers.AutoModelForCausalLM.from_config(config).state_dict().items())
    files = {}
    for first in range(0, len(tensors), 40):
        header, end, file = {}, 0, f"model-{first:05}.safetensors"
        for name, one in tensors[first : first + 40]:
            header[name] = {"dtype": "BF16", "shape": one.shape, "data_offsets": [end, end := end + 2 * one.numel()]}
            files[name] = file
        text = json.dumps(header).encode().ljust(1 << 14)
        with (folder / file).open("wb") as out:
            out.write(len(text).to_bytes(8, "little") + text)
            out.truncate(8 + len(text) + end)
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))


def resident(field):
    return 1024 * int(Path("/proc/self/status").read_text().partition(f"{field}:")[2].split()[0])


def measure(settings):
    from torch.testing._internal.distributed.fake_pg import FakeStore

    dist.init_process_group("fake", store=FakeStore(), rank=5, world_size=NUM_RANKS)
    task = load_task("hf", settings)
    task.build_meta_model()  # imports the model's code
    before = resident("VmRSS")
    ranks = Ranks(5, NUM_RANKS)
    model = ShardedModel(lambda: task.build_model(1), ranks, torch.device("cpu"), None, may_defer=True)
    assert not model.notes
    shards = [one.to_local().detach() for one in model.module.parameters()]
    return {
        "values": sum(one.numel() for one in model.module.parameters()),
        "shard_bytes": sum(one.nbytes for one in shards),
        "peak_bytes": resident("VmHWM") - before,  # includes the pages of the checkpoint that were read
        "std": float(shards[0].std()),
    }


@pytest.mark.parametrize(
    ("from_scratch", "layer_bytes", "std"),
    [
        pytest.param(False, LAYER_BYTES, 0.0, marks=[pytest.mark.long, pytest.mark.timeout(300)]),
        pytest.param(True, EMBEDDING_BYTES, 0.02, marks=[pytest.mark.soak, pytest.mark.timeout(3600)]),
    ],
)
def test_a_rank_allocates_only_its_shard_and_one_layer(
    tmp_path, monkeypatch, chat_file, from_scratch, layer_bytes, std
):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))
    write_checkpoint(tmp_path / "base")
    settings = {"model": str(tmp_path / "base"), "data": str(chat_file()), "from_scratch": from_scratch}
    command = [sys.executable, "-P", __file__, json.dumps(settings)]
    found = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert found["values"] > 12e9
    assert found["shard_bytes"] == 4 * found["values"] // NUM_RANKS
    assert found["peak_bytes"] <= found["shard_bytes"] + layer_bytes + LIBRARY_BYTES
    assert math.isclose(found["std"], std, rel_tol=0.01)


@pytest.mark.soak
@pytest.mark.timeout(300)
def test_drawing_many_small_tensors_takes_the_memory_of_one(tmp_path, monkeypatch, chat_file):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))
    write_checkpoint(
        tmp_path / "base", hidden_size=1024, intermediate_size=1024, num_attention_heads=8, vocab_size=1024
    )
    settings = {"model": str(tmp_path / "base"), "data": str(chat_file()), "from_scratch": True}
    command = [sys.executable, "-P", __file__, json.dumps(settings)]
    found = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert 4 * found["values"] > 1e9
    assert found["peak_bytes"] <= found["shard_bytes"] + LIBRARY_BYTES


if __name__ == "__main__":
    json.dump(measure(json.loads(sys.argv[1])), sys.stdout)
