"""Run torchtitan on a CPU: `python torchtitan_cpu.py MODULE ARGUMENTS...`, in a folder with `data` and `tokenizer`.

Each rank appends its steps to `steps/WORKER-RANK.jsonl`. `SIGNAL_AT=WORKER,STEP,SIGNAL` signals a second rank, once.
"""

import importlib
import json
import os
import signal
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import torch
from torch import distributed
from torch.distributed.fsdp import FSDPModule
from wait import until

WORKER = os.environ.get("ISLES_WORKER__ID", "alone")


def work_around_missing_gpu():
    sys.modules["torchtitan.distributed.minimal_async_ep.kernels"] = MagicMock()  # imports Triton
    set_factor = FSDPModule.set_gradient_divide_factor

    def set_factor_for_gloo(module, factor):
        set_factor(module, factor)
        module.set_force_sum_reduction_for_comms(True)  # Gloo has no PREMUL_SUM

    FSDPModule.set_gradient_divide_factor = set_factor_for_gloo
    from torchtitan.tools import utils

    utils.device_type, utils.get_local_device = "cpu", lambda: torch.device("cpu")
    utils.device_module = MagicMock(
        current_device=lambda: 0,
        get_device_name=lambda _: "CPU",
        get_device_properties=lambda _: SimpleNamespace(total_memory=1 << 30),
        memory_stats=lambda _: {},
    )
    from torchtitan.models import llama3
    from torchtitan.models.common.attention import ScaledDotProductAttention

    llama3.get_attention_config = lambda _: ScaledDotProductAttention.Config()  # FlexAttention has no CPU backward


def tiny():
    """Return the debug Llama's job with four layers of width 32, on streamed files."""
    from datasets import load_dataset
    from torchtitan.components.optimizer import default_adamw
    from torchtitan.hf_datasets.text_datasets import DATASETS, DatasetConfig
    from torchtitan.models import llama3
    from torchtitan.models.llama3.config_registry import llama3_debugmodel

    for name, split in (("stream", "train"), ("held_out", "validation")):
        rows = load_dataset("./data", split=split, streaming=True)
        DATASETS[name] = DatasetConfig("data", lambda _, rows=rows: rows, lambda row: row["text"])
    config = llama3_debugmodel()
    model = config.model_spec.model
    model.dim = model.tok_embeddings.embedding_dim = model.norm.normalized_shape = model.lm_head.in_features = 32
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = 128
    config.loss.loss_fn.global_vocab_size, config.loss.num_chunks = 128, 1
    rope = llama3.ComplexRoPE.Config(dim=16, max_seq_len=64)
    model.layers = llama3._build_llama3_layers(n_layers=4, dim=32, n_heads=2, hidden_dim=64, rope=rope, attn_backend="")
    config.hf_assets_path, config.optimizer = "tokenizer", default_adamw(lr=3e-3)
    config.dataloader.dataset, config.validator.dataloader.dataset = "stream", "held_out"
    config.training.seq_len, config.training.mixed_precision_param = 32, "float32"
    config.training.disable_cuda_graphs = config.metrics.disable_color_printing = True
    config.checkpoint.enable = config.validator.enable = True
    config.checkpoint.interval, config.validator.freq, config.debug.seed = 50, 100, 1
    config.activation_checkpoint = None  # for speed
    return config


def send_signal(step, victim, at, name):
    """Signal the victim at its step. Other workers wait for its return, so that they cannot finish without it."""
    if (victim, int(at)) == (WORKER, step) and distributed.get_rank() == 1 and not Path(name).exists():
        Path(name).touch()
        signal.raise_signal(signal.Signals[name])
    if victim != WORKER and step == 2 * int(at):
        steps = Path("steps", f"{victim}-1.jsonl")
        until(lambda: steps.exists() and steps.read_text().count("\n") > int(at), "the restart")


def record_steps():
    from torchtitan.trainer import Trainer

    train_step = Trainer.train_step

    def recorded_step(trainer, batches):
        inputs, rank = [], distributed.get_rank()
        rate = trainer.optimizers.optimizers[0].param_groups[0]["lr"]
        train_step(trainer, (inputs.extend(batch[0]["input"].flatten().tolist()) or batch for batch in batches))
        is_sharded = any(weight.to_local().shape != weight.shape for weight in trainer.model_parts[0].parameters())
        Path("steps").mkdir(exist_ok=True)
        with Path("steps", f"{WORKER}-{rank}.jsonl").open("a") as file:
            step = {"step": trainer.step, "rate": rate, "inputs": inputs, "is_sharded": is_sharded}
            file.write(json.dumps(step) + "\n")
        if "SIGNAL_AT" in os.environ:
            send_signal(trainer.step, *os.environ["SIGNAL_AT"].split(","))

    Trainer.train_step = recorded_step


if __name__ == "__main__":
    work_around_missing_gpu()
    record_steps()
    sys.exit(importlib.import_module(sys.argv.pop(1)).main())
