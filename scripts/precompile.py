"""Write the bytecode of the modules that every run imports, after an installation that has compiled nothing.

Otherwise all processes of the first run would compile them at once. With PYTHONDONTWRITEBYTECODE, every run would.
"""

import subprocess
import sys

# Each group is imported by a process of its own. torch's optimizers import torch._dynamo, which imports sympy.
GROUPS = (
    "torch._dynamo, isles.workers.trainer.training.worker",
    "sympy, isles.ops.cli.up, isles.ops.launcher.launch, isles.ops.dashboard.service, isles.outer.service",
)


def main() -> None:
    # A failed import is left to the command that needs the module, which can explain it.
    commands = ([sys.executable, "-P", "-c", f"import {group}"] for group in GROUPS)
    processes = [subprocess.Popen(command, stderr=subprocess.DEVNULL) for command in commands]
    for process in processes:
        process.wait()


if __name__ == "__main__":
    main()
