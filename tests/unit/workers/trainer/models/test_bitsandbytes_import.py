"""A run with local files looks up no host, although bitsandbytes would when it is imported on some CPUs."""

import json
import subprocess
import sys

import pytest

BUILD = """
import json, sys

def watch(event, arguments):
    if event == "socket.getaddrinfo":
        print("lookup of", arguments[0])
        raise OSError("no network")
    if event == "import" and arguments[0] == "bitsandbytes":
        print("kernels hidden:", sys.modules.get("kernels", "absent") is None)

sys.addaudithook(watch)
from isles.workers.trainer.tasks.discovery import load_task

task = load_task("hf", json.loads(sys.argv[1]))
task.make_optimizer(task.build_model(1))
from kernels import get_kernel
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({"lora_rank": 4}, marks=pytest.mark.slow),
        pytest.param({"lora_rank": 4, "load_in_4bit": True}, marks=pytest.mark.soak),
        pytest.param({"optimizer": "adamw_8bit"}, marks=pytest.mark.soak),
    ],
)
def test_a_local_model_is_built_without_the_hub(tiny_model, chat_file, settings):
    settings = {"model": str(tiny_model()), "data": str(chat_file()), **settings}
    done = subprocess.run(
        [sys.executable, "-c", BUILD, json.dumps(settings)], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (0, "kernels hidden: True\n"), done.stderr
    assert "gemm_4bit_forward" not in done.stderr
