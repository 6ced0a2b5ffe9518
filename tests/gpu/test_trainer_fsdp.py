"""`Trainer` and TRL with FSDP2 on two GPUs for each worker, started by their usual launchers."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from integration.conftest import small_run, small_runs  # noqa: F401 - fixtures
from safetensors.torch import load_file
from transformers.modeling_utils import load_state_dict

from isles.ops.cli.main import run as run_command
from support.ports import free_address, free_ports
from support.wait import WAIT_SECONDS, until

pytestmark = pytest.mark.timeout(900)
SCRIPT = Path(__file__).with_name("fsdp_script.py")
LAUNCHERS = {
    "torchrun": "torch.distributed.run --nproc-per-node=2 --master-addr=127.0.0.1 --master-port={}",
    "accelerate": "accelerate.commands.launch --num_processes=2 --main_process_ip=127.0.0.1 --main_process_port={} "
    "--use_fsdp --fsdp_version=2 --fsdp_auto_wrap_policy=TRANSFORMER_BASED_WRAP --fsdp_state_dict_type=FULL_STATE_DICT",
}


class Workers:
    """The launchers of one run. The worker called `alone` trains without isles."""

    def __init__(self, folder, address):
        self.folder, self.address, self.processes = folder, address, {}

    def start(self, name, launcher, *flags):
        command = [sys.executable, "-m", *LAUNCHERS[launcher].format(*free_ports(1)).split(), SCRIPT, *flags]
        variables = {
            "ISLES_WORKER__ID": name,
            "ISLES_WORKER__BROKER": str(self.address),
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "USE_HUB_KERNELS": "0",
            "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(SCRIPT.parents[1])])),
        }
        self.processes[name] = subprocess.Popen(command, cwd=self.folder, env=os.environ | variables)

    def finish(self, name):
        """Return the result of each rank."""
        assert self.processes[name].wait(WAIT_SECONDS) == 0
        return [json.loads((self.folder / f"{name}-{rank}.json").read_text()) for rank in range(2)]

    def assert_saved_the_global_model(self, name, step):
        path, output = self.folder / f"export-{name}.safetensors", self.folder / "out" / name
        assert run_command(["export", f"--broker={self.address}", f"--output={path}"]) == 0
        checkpoint = output / f"checkpoint-{step}"
        for saved in (
            load_file(output / "model.safetensors"),
            load_file(checkpoint / "model.safetensors"),
            load_state_dict(str(checkpoint / "pytorch_model_fsdp.bin")),  # the trainer resumes from this file
        ):
            torch.testing.assert_close(dict(saved), load_file(path), rtol=0, atol=0)


@pytest.fixture
def workers(small_run, tmp_path):  # noqa: F811
    workers = Workers(tmp_path, free_address())
    small_run.spawn("broker", f"--port={workers.address.control_port}", "--log-file=broker.jsonl")
    small_run.spawn("outer", f"--broker={workers.address}", "--log-file=outer.jsonl")
    yield workers
    for process in workers.processes.values():
        process.terminate()
        process.wait(WAIT_SECONDS)


def examples(ranks):
    return [tuple(ids) for rank in ranks for ids in rank["seen"]]


def test_sharded_ranks_divide_a_stream_and_save_the_global_model(workers):
    workers.start("a", "torchrun", "--steps=6", "--stream")
    ranks = workers.finish("a")
    assert len(examples(ranks)) == len(set(examples(ranks))) == 6 * 16
    assert ranks[0]["data_seed"] != ranks[1]["data_seed"]
    workers.assert_saved_the_global_model("a", 6)


@pytest.mark.soak
@pytest.mark.parametrize("command", ["torchrun", "accelerate --trl --stream"])
def test_two_workers_survive_a_kill_and_reach_the_loss_of_the_trainer_alone(workers, command):
    arguments = [*command.split(), "--steps=200"]
    workers.start("alone", *arguments)
    for name in "ab":
        workers.start(name, *arguments, "--kill-at=25")
    until(workers.processes["b"].poll, "the kill", [workers.processes["a"]])
    workers.start("b", *arguments, "--kill-at=25")
    second, first, alone = map(workers.finish, ("b", "a", "alone"))
    assert second[0]["first_step"] == 20
    assert len(examples(first + second)) == len(set(examples(first + second)))
    for name, ranks in (("a", first), ("b", second)):
        assert 40 < ranks[0]["last_step"] < 160
        workers.assert_saved_the_global_model(name, ranks[0]["last_step"])
    assert first[0]["loss"] == second[0]["loss"] < 1.05 * alone[0]["loss"]
