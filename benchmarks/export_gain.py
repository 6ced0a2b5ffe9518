"""Measure how much of a short fine-tune's fall in validation loss survives an export in 16 bits.

    python benchmarks/export_gain.py --model HuggingFaceTB/SmolLM2-135M-Instruct --modes lora full

The base is first saved in bf16. Each mode trains in one process at its default peak rate. Each result is then loaded
by transformers and evaluated in fp32, so that only the rounding of the weights counts.
"""

import argparse
import tempfile
from pathlib import Path
from typing import Any, Final

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.step import InnerStep

CHATS: Final = Path(__file__).resolve().parents[1] / "examples" / "chats.jsonl"
MODES: Final[dict[str, dict[str, Any]]] = {
    "lora": {"lora_rank": 8},
    "qlora": {"lora_rank": 8, "load_in_4bit": True},
    "full": {},
}


def measure(task: Any, steps: int, folder: Path) -> str:
    """Train, export and return a row of the table."""
    model = task.build_model(1)
    before = task.validation_loss(model.eval())
    step = InnerStep(task, model.train(), task.make_optimizer(model), WorkerSettings())
    batches = task.batches(dict.fromkeys(range(len(task.data.train)), 0), seed=1)
    for _ in range(steps):
        step.run(batches)
    after = task.validation_loss(model.eval())
    trained = {name: values.detach() for name, values in model.named_parameters() if values.requires_grad}

    def exported(dtype: str) -> Any:
        copy = task.build_for_export(1)
        copy.load_state_dict(trained, strict=False)
        task.save(copy, folder / dtype, merge=True, dtype=dtype)
        return AutoModelForCausalLM.from_pretrained(folder / dtype, dtype=torch.float32)

    def share(result: Any) -> str:
        return f"{100 * (before - task.validation_loss(result)) / (before - after):.1f} %"

    exact = exported("fp32")
    shares = [share(exact), share(exported("bf16")), share(exported("fp16"))]
    for parameter in exact.parameters():
        parameter.data = parameter.data.bfloat16().float()
    return " | ".join([f"{before:.3f} → {after:.3f}", *shares, share(exact)])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--modes", nargs="+", choices=list(MODES), default=["lora"])
    parser.add_argument("--steps", type=int, default=10, help="optimizer steps of four chats")
    parser.add_argument("--held-out", type=int, default=16, help="chats for validation")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder, chats = Path(scratch), CHATS.read_text(encoding="utf-8").splitlines(keepends=True)
        AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.bfloat16).save_pretrained(folder / "base")
        AutoTokenizer.from_pretrained(options.model).save_pretrained(folder / "base")
        (folder / "train.jsonl").write_text("".join(chats[options.held_out :]), encoding="utf-8")
        (folder / "held-out.jsonl").write_text("".join(chats[: options.held_out]), encoding="utf-8")
        names = {"model": "base", "data": "train.jsonl", "eval_data": "held-out.jsonl"}
        paths = {key: str(folder / name) for key, name in names.items()}
        print("| Mode | Loss | float32 | bfloat16 | float16 | bfloat16, to nearest |")
        for mode in options.modes:
            row = measure(load_task("hf", paths | MODES[mode]), options.steps, folder / mode)
            print(f"| {mode} | {row} |", flush=True)


if __name__ == "__main__":
    main()
