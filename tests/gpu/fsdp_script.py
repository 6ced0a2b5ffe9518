"""A `Trainer` or `SFTTrainer` script for FSDP2. Each rank writes what it saw to `NAME-RANK.json`."""

import argparse
import json
import os
import random
import signal
from pathlib import Path

import datasets
import torch
import transformers
from torch.distributed.tensor import DTensor
from transformers.trainer_utils import get_last_checkpoint

from isles.integrations import IslesCallback
from support.wait import until

NAME = os.environ.get("ISLES_WORKER__ID", "alone")
VOCABULARY = 32


def make_rows(size, seed):
    """Sequences that count up by 1 or 2, so that the best loss is ln 2. They are long enough to be distinct."""
    source, rows = random.Random(seed), []
    for _ in range(size):
        ids = [source.randrange(VOCABULARY)]
        for _ in range(31):
            ids.append((ids[-1] + source.choice((1, 2))) % VOCABULARY)
        rows.append({"input_ids": ids, "labels": ids})
    return datasets.Dataset.from_list(rows)


class Watch(transformers.TrainerCallback):
    """Checks the sharding. With `kill_at`, worker b dies at that step, and worker a waits there for its return."""

    def __init__(self, kill_at, callback):
        self.kill_at, self.callback, self.seen = kill_at, callback, []

    def on_train_begin(self, args, state, control, model, **_):
        self.first_step = state.global_step
        for parameter in model.parameters():
            assert isinstance(parameter, DTensor)
            assert parameter.is_cuda
            assert parameter.to_local().numel() == parameter.numel() // 2
        model.get_input_embeddings().register_forward_pre_hook(self.record)
        if self.first_step:
            Path(f"{NAME}.resumed").touch()
        elif self.kill_at:
            # Wait only for the join. The peer may not get here until a step of this worker frees some shards.
            until(self.has_peer, "the other worker")

    def has_peer(self):
        learner = self.callback.learner
        learner.poll()
        return learner.workload and learner.workload.num_peers

    def record(self, module, inputs):
        if module.training:
            self.seen += inputs[0].tolist()

    def on_step_end(self, args, state, control, **_):
        if state.global_step == self.kill_at and not self.first_step:
            if NAME == "b":
                os.kill(os.getpid(), signal.SIGKILL)
            until(Path("b.resumed").exists, "the restart of worker b")


def main(options):
    transformers.set_seed(1)
    trainer_class, args_class, extras = transformers.Trainer, transformers.TrainingArguments, {}
    if options.trl:
        import trl

        trainer_class, args_class = trl.SFTTrainer, trl.SFTConfig
        extras = {"processing_class": transformers.ByT5Tokenizer()}
    sharding = {} if "ACCELERATE_USE_FSDP" in os.environ else {"fsdp": True, "fsdp_config": {"version": 2}}
    args = args_class(
        "out",
        max_steps=options.steps,
        learning_rate=5e-3,
        per_device_train_batch_size=8,
        per_device_eval_batch_size=64,
        eval_strategy="steps",
        eval_steps=min(20, options.steps // 2),
        save_steps=20,
        disable_tqdm=True,
        **sharding,
    )
    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY, hidden_size=32, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2
    )
    rows, callback = make_rows(32 * options.steps, seed=1), IslesCallback()
    watch = Watch(options.kill_at, callback)
    trainer = trainer_class(
        transformers.LlamaForCausalLM(config),
        args,
        train_dataset=rows.to_iterable_dataset(8).shuffle(seed=1) if options.stream else rows,
        eval_dataset=make_rows(128, seed=2),
        callbacks=[watch] if NAME == "alone" else [callback, watch],
        **extras,
    )
    trainer.train(get_last_checkpoint(args.output_dir) if Path(args.output_dir).exists() else None)
    trainer.save_model()
    result = {
        "loss": trainer.evaluate()["eval_loss"],
        "first_step": watch.first_step,
        "last_step": trainer.state.global_step,
        "seen": watch.seen,
        "data_seed": None if NAME == "alone" else callback.learner.data_seed,
    }
    Path(f"{NAME}-{args.process_index}.json").write_text(json.dumps(result))
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int)
    parser.add_argument("--kill-at", type=int)
    parser.add_argument("--trl", action="store_true")
    parser.add_argument("--stream", action="store_true")
    main(parser.parse_args())
