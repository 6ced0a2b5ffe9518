"""Write the bytecode of the modules that every run imports, after an installation that has compiled nothing.

Otherwise all processes of the first run would compile them at once. With PYTHONDONTWRITEBYTECODE, every run would.
The argument `tests` adds the libraries of the quick tests.
"""

import subprocess
import sys

# Each group is imported by a process of its own. torch's optimizers import torch._dynamo, which imports sympy.
GROUPS = (
    "torch._dynamo, isles.workers.trainer.training.worker",
    "sympy, isles.ops.cli.up, isles.ops.launcher.launch, isles.ops.dashboard.service, isles.outer.service",
)
TEST_GROUPS = (
    f"{GROUPS[0]}, peft, transformers.models.llama.modeling_llama",
    f"{GROUPS[1]}, pytest, hypothesis, datasets, openpyxl, torch._inductor.compile_fx",
)


def main() -> None:
    groups = TEST_GROUPS if sys.argv[1:] == ["tests"] else GROUPS
    # A failed import is left to the command that needs the module, which can explain it.
    commands = ([sys.executable, "-P", "-c", f"import {group}"] for group in groups)
    processes = [subprocess.Popen(command, stderr=subprocess.DEVNULL) for command in commands]
    for process in processes:
        process.wait()


if __name__ == "__main__":
    main()
