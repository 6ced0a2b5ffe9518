"""The last garbage collection is skipped, unless an extension would report the objects as leaks."""

import subprocess
import sys

import pytest

PROGRAM = """
import gc, os
from isles.proto.runtime.exit_collection import skip_last_collection

class Cycle:
    def __del__(self, write=os.write):
        write(1, b"freed")

skip_last_collection()
metaclass = type("nb_meta", (type,), {"__module__": MODULE})
kept = Cycle()
kept.cycle = kept
gc.freeze()
"""


@pytest.mark.parametrize(("module", "output"), [("nanobind", b"freed"), ("pybind11", b"")])
def test_frozen_objects_are_freed_only_beside_nanobind(module, output):
    assert subprocess.check_output([sys.executable, "-Pc", PROGRAM.replace("MODULE", repr(module))]) == output


@pytest.mark.long
def test_a_worker_that_has_loaded_torch_ends_with_its_error(tmp_path):
    command = [sys.executable, "-Pm", "isles.ops.cli.main", "worker", "--device=cuda:999"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert '"process.loaded"' in result.stderr
    assert result.stderr.splitlines()[-1].startswith("isles: device = cuda:999")
