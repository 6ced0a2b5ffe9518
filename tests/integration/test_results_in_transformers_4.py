"""Results load in transformers 4.57 as they do in the installed version. Downloads that release and two models."""

import json
import site
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest
import torch
import transformers
from safetensors.torch import load_file

from isles.workers.trainer.tasks.discovery import load_task

pytestmark = [pytest.mark.slow, pytest.mark.soak, pytest.mark.timeout(900)]
OLD = ["transformers==4.57.*", "tokenizers==0.22.*", "huggingface_hub==0.36.*", "peft==0.17.*"]
CHAT = [{"role": "user", "content": "Où is crate 1207?"}, {"role": "assistant", "content": "Below deck.\n"}]
LOAD = """
import json, sys
for name in ("kernels", "bitsandbytes"):  # optional, and installed in versions for transformers 5
    sys.modules[name] = None
import torch, transformers
from safetensors.torch import save_file

assert transformers.__version__.startswith("4.57.")
chat, found = json.loads(sys.argv[1]), {}
for folder in sys.argv[3:]:
    ids = transformers.AutoTokenizer.from_pretrained(folder).apply_chat_template(chat, return_tensors="pt")
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    found |= {f"{folder} ids": ids, f"{folder} logits": model(ids).logits.detach()}
save_file(found, sys.argv[2])
"""


@pytest.fixture(scope="module")
def old_python(tmp_path_factory):
    """An environment with the old libraries, which takes torch and all others from this one."""
    venv.create(folder := tmp_path_factory.mktemp("transformers-4"))
    packages = Path(sysconfig.get_path("purelib", vars={"base": folder}))
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--target", packages, *OLD], check=True)
    shared = dict.fromkeys([*site.getsitepackages(), str(Path(torch.__file__).parents[1])])
    (packages / "shared.pth").write_text("".join(f"{path}\n" for path in shared))
    return folder / "bin" / "python"


@pytest.mark.parametrize("name", ["HuggingFaceTB/SmolLM2-135M-Instruct", "distilbert/distilgpt2"])
def test_each_kind_of_result_gives_the_same_tokens_and_logits(old_python, chat_file, tmp_path, name):
    expected = {}
    for kind, rank in (("adapter", 4), ("merged", 4), ("full", 0)):
        task = load_task("hf", {"model": name, "data": str(chat_file()), "lora_rank": rank})
        model = task.build_model(1)
        for parameter in (values for values in model.parameters() if values.requires_grad):
            parameter.data += (0.01 if rank else 0.001) * torch.randn_like(parameter)
        task.save(model, folder := tmp_path / kind, merge=kind == "merged")
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
        first = json.loads(chat_file().read_text().splitlines()[0])["messages"]
        trained = [ids.tolist() for part in (task.data.train, task.data.validation) for ids, _ in part]
        assert tokenizer.apply_chat_template(first, return_dict=True)["input_ids"] in trained
        ids = tokenizer.apply_chat_template(CHAT, return_tensors="pt", return_dict=True)["input_ids"]
        loaded = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        expected |= {f"{folder} ids": ids, f"{folder} logits": loaded(ids).logits.detach()}

    folders = [tmp_path / kind for kind in ("adapter", "merged", "full")]
    command = [old_python, "-I", "-c", LOAD, json.dumps(CHAT), tmp_path / "found.safetensors", *folders]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    torch.testing.assert_close(load_file(tmp_path / "found.safetensors"), expected, atol=2e-3, rtol=1e-4)
