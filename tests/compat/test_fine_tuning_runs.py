"""Fine-tuning runs of release 0.2.0 keep their model class, adapters and tensors, and export the same weights."""

import json
import subprocess
import sys

import pytest
import torch
import transformers
from safetensors.torch import load_file

from isles.proto.run.record import parse_stored_record
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.training.run_task import make_task, shared_task_settings
from support.architectures import byte_tokenizer, tiny_architecture
from support.releases import check_out

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(400)]
RUNS = [("llama", 4), ("qwen3_moe", 4), ("gpt_oss", 4), ("gemma3", 4), ("gemma3", 0), ("qwen3_5", 4), ("qwen3_5", 0)]
TEMPLATE = (
    "{% for turn in messages %}{{ turn.role[0] }}:{{ turn.content }}<|over|>{% endfor %}"
    "{% if add_generation_prompt %}a:{% endif %}"
)
RELEASED = """
import json, sys, pathlib, torch
from safetensors.torch import save_file
from isles.proto.run_record import Budget, SyncSettings
from isles.workers.comm.join import NewRun
from isles.workers.comm.run_record import shared_task_settings
from isles.workers.tasks.discovery import load_task
from isles.workers.tensors.inspection import describe

for own, rank, folder in json.loads(sys.argv[1]):
    folder, task = pathlib.Path(folder), load_task("hf", own | {"lora_rank": rank})
    model = task.build_model(1).eval()
    run = NewRun("main", SyncSettings(), Budget(tokens=1), 1, "hf", shared_task_settings(task), task.corpus_digest)
    record = run.record(run.manifest(describe(model)))
    trained = {name: one.data for name, one in model.named_parameters() if one.requires_grad}
    for one in trained.values():
        one += 0.05 * torch.randn_like(one)
    save_file(trained, folder / "trained.safetensors")
    found = {"record": record.model_dump_json(), "loss": task.validation_loss(model)}
    task.save(model, folder / "old-False")
    task.save(model, folder / "old-True", merge=True)
    (folder / "found.json").write_text(json.dumps(found))
"""


def test_stored_runs_continue_and_export_the_same_weights(tmp_path, chat_file, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))
    runs = []
    for kind, rank in RUNS:
        folder, model = tmp_path / f"{kind}-{rank}", tiny_architecture(kind)
        model.get_input_embeddings().weight.data[259] = 0  # a new run would train this row
        model.bfloat16().save_pretrained(folder / "base")
        byte_tokenizer(["<|over|>"], TEMPLATE).save_pretrained(folder / "base")
        (folder / "base" / "LICENSE").write_text("not part of the digest")
        own = {"model": str(folder / "base"), "data": str(chat_file())}
        runs.append([own, rank, str(folder)])
    environment = check_out("a192928", tmp_path / "release")
    subprocess.run([sys.executable, "-P", "-c", RELEASED, json.dumps(runs)], env=environment, check=True)

    for (kind, rank), (own, *_) in zip(RUNS, runs, strict=True):
        folder = tmp_path / f"{kind}-{rank}"
        found = json.loads((folder / "found.json").read_text())
        record = parse_stored_record(found["record"])
        task = make_task(record, "hf", own)
        assert shared_task_settings(task) == record.task_settings
        model = task.build_model(1).eval()
        assert NewRun("main", record.sync, record.budget).manifest(describe(model)).digest == record.manifest_digest
        assert not model.load_state_dict(load_file(folder / "trained.safetensors"), strict=False).unexpected_keys
        assert task.validation_loss(model) == pytest.approx(found["loss"], rel=1e-5)
        for merge in (False, True):
            task.save(model, new := folder / f"new-{merge}", merge=merge)
            for old in (folder / f"old-{merge}").iterdir():
                if old.suffix == ".safetensors":
                    torch.testing.assert_close(load_file(new / old.name), load_file(old), rtol=0, atol=0)
                else:
                    assert (new / old.name).is_file(), (kind, old.name)
            assert as_loaded(new) == as_loaded(folder / f"old-{merge}"), kind


def as_loaded(folder):
    """Return what transformers reads from a result, whose files are now the base's own where they can be."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    found = [tokenizer.backend_tokenizer.to_str(), tokenizer.special_tokens_map, tokenizer.chat_template]
    if not (folder / "adapter_config.json").exists():
        found.append(transformers.GenerationConfig.from_pretrained(folder).to_dict() | {"_from_model_config": None})
        config = transformers.AutoConfig.from_pretrained(folder)
        for name in config.sub_configs:
            getattr(config, name).dtype = getattr(config, name).dtype or config.dtype  # as on loading the weights
        found.append(config.to_dict() | {"_name_or_path": None})
    return found
