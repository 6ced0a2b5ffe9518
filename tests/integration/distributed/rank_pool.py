"""Rank processes that stay alive between tests and call the functions that they are sent."""

import importlib
import json
import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import torch
from torch import distributed as dist

from support.speed import python_path
from support.wait import TIME_SCALE

COLLECTIVE_SECONDS = 100 * TIME_SCALE
"""Timeout of the process groups. It is below a test's timeout, so that a stuck rank reports where it waits."""


class RankPool:
    def __init__(self, size, folder):
        folder.mkdir(exist_ok=True)
        environment = {key: value for key, value in os.environ.items() if not key.startswith("ISLES_")}
        loopback = "lo0" if sys.platform == "darwin" else "lo"
        environment |= {"GLOO_SOCKET_IFNAME": loopback, "NCCL_SOCKET_IFNAME": loopback, "OMP_NUM_THREADS": "1"}
        environment["PYTHONPATH"] = python_path(Path(__file__).parents[2])
        self.logs = [folder / f"rank-{rank}.txt" for rank in range(size)]
        self.processes = []
        for rank, path in enumerate(self.logs):
            command = [sys.executable, "-P", __file__, str(rank), str(size), str(folder / "rendezvous")]
            with path.open("w") as log:
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
                self.processes.append(subprocess.Popen(command, env=environment, text=True, **pipes))

    def submit(self, function, *arguments):
        call = [Path(function.__code__.co_filename).stem, function.__name__, arguments]
        call.append(os.environ["XDG_STATE_HOME"])  # which has the key of this test's broker
        for process in self.processes:
            print(json.dumps(call, default=str), file=process.stdin, flush=True)

    def results(self):
        lines = [process.stdout.readline() for process in self.processes]
        assert all(lines), "\n".join(path.read_text() for path in self.logs)
        return [json.loads(line) for line in lines]

    def run(self, function, *arguments):
        try:
            self.submit(function, *arguments)
            return self.results()
        except BaseException:
            self.close()
            raise

    def close(self):
        for process in self.processes:
            with process:
                process.kill()
        self.processes = []


def serve(rank, size, rendezvous):
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # Gloo prints to standard output
    has_gpus = torch.cuda.device_count() >= size
    if has_gpus:
        torch.cuda.set_device(rank)
    backend, timeout = "nccl" if has_gpus else "gloo", timedelta(seconds=COLLECTIVE_SECONDS)
    dist.init_process_group(backend, f"file://{rendezvous}", timeout, size, rank)
    for line in sys.stdin:
        module, name, arguments, os.environ["XDG_STATE_HOME"] = json.loads(line)
        function = getattr(importlib.import_module(f"integration.distributed.{module}"), name)
        print(json.dumps(function(*arguments)), file=replies, flush=True)


if __name__ == "__main__":
    serve(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
