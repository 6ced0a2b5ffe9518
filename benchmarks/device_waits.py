"""Count what keeps a GPU from being busy, on the tests' emulated GPU.

    .venv/bin/python -P benchmarks/device_waits.py [--commit f0f8e32c]

Tiny models train with LoRA in bf16, on batches of eight examples of unequal length. The emulated GPU counts operations;
it says nothing about a GPU's speed. --commit runs this same program on the code of another commit.

    waits              times that the host waits for the device in an optimizer step of one micro-batch, and of four;
                       a model that cannot be packed, as gpt-oss, also splits its batches by length
    grouped products   per expert layer, in the first kind of step
    uploads            copies of the layers that an offloaded validation of 64 examples sends to the device
    cuDNN plans        attention problems of a new shape in all steps, on compute capability 9.0
    loss               of the last step, to compare commits
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests"))  # `support` is not an installed package

from support import emulated_gpu  # noqa: E402
from support.releases import check_out  # noqa: E402

FAMILIES: Final = ("llama", "mistral", "qwen3_moe", "mixtral", "gpt_oss")
BATCH_SIZE: Final = 8
NUM_EXAMPLES: Final = 64
NUM_STEPS: Final = 3
COLUMNS: Final = ("model", "waits, 1", "waits, 4", "grouped products", "uploads", "cuDNN plans", "loss")


def make_task(kind: str, folder: Path) -> Any:
    from isles.workers.trainer.tasks.discovery import load_task
    from support.architectures import byte_tokenizer, tiny_architecture

    model, data, lengths = folder / kind, folder / "pairs.jsonl", random.Random(0)
    tiny_architecture(kind).bfloat16().save_pretrained(model)
    byte_tokenizer().save_pretrained(model)
    pairs = ({"prompt": f"{number}:", "completion": "ab" * lengths.randint(2, 20)} for number in range(NUM_EXAMPLES))
    data.write_text("".join(json.dumps(pair) + "\n" for pair in pairs))
    (held_out := folder / "held-out.jsonl").write_text(data.read_text().replace(':", ', '=", '))
    files = {"model": str(model), "data": str(data), "eval_data": str(held_out)}
    return load_task("hf", files | {"lora_rank": 8, "batch_size": BATCH_SIZE, "learning_rate": 0.01})


def train(task: Any, device: Any, num_parts: int) -> tuple[float, float, float]:
    """Return the waits per step, the grouped products per layer and step, and the last loss."""
    from isles.workers.learner.settings import WorkerSettings
    from isles.workers.trainer.training.step import InnerStep

    model = task.build_on(1, device).train()
    step = InnerStep(task, model, task.make_optimizer(model), WorkerSettings(micro_batch_size=BATCH_SIZE // num_parts))
    stream = task.batches(dict.fromkeys(range(NUM_EXAMPLES), 0), 1)
    step.run(stream)  # creates the optimizer's state
    with emulated_gpu.counting() as counts:
        losses = [step.run(stream).loss for _ in range(NUM_STEPS)]
    products = counts["grouped products"] / NUM_STEPS / model.config.num_hidden_layers
    return counts["sync"] / NUM_STEPS, products, losses[-1]


def count_uploads(task: Any, device: Any) -> float:
    import torch

    from isles.workers.trainer.models.blocks import find_blocks, offload_blocks
    from isles.workers.trainer.training.precision import autocast

    model = task.build_model(1).eval()
    size = sum(parameter.nbytes for block in find_blocks(model) for parameter in block.parameters())
    offload_blocks(model, lambda values: values.to(device))
    with torch.no_grad(), autocast("bf16", device):
        task.step.abilities(model)
        with emulated_gpu.counting() as counts:
            task.validation_loss(model)
    return float(counts["bytes upload"] / size)


def measure(folder: Path) -> None:
    os.environ |= {"HF_HOME": str(folder), "XDG_CACHE_HOME": str(folder), "HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "0"}
    emulated_gpu.start()
    emulated_gpu.configure(capability="9.0")
    from isles.workers.learner.devices.selection import choose_device

    device = choose_device("cuda")
    print(*(f"{name:>16}" for name in COLUMNS))
    for kind in FAMILIES:
        task = make_task(kind, folder)
        emulated_gpu.cudnn_plans.clear()
        waits, products, loss = train(task, device, 1)
        split_waits, plans = train(task, device, 4)[0], len(emulated_gpu.cudnn_plans)
        counts = (waits, split_waits, products, count_uploads(task, device), plans)
        print(f"{kind:>16}", *(f"{round(count, 1):16g}" for count in counts), f"{loss:16.4f}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commit", help="measure the code of this commit instead of the working tree")
    commit = parser.parse_args().commit
    with tempfile.TemporaryDirectory() as folder:
        if commit:
            return subprocess.run(
                [sys.executable, "-P", __file__], env=check_out(commit, Path(folder)), check=False
            ).returncode
        measure(Path(folder))
    return 0


if __name__ == "__main__":
    sys.exit(main())
