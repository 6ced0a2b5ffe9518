"""The compiled kernels in other processes: other processors, bounds checks, caches, forks and no numba."""

import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
COMPARISONS = [
    "tests/unit/proto/codec/test_compiled.py",
    "tests/unit/outer/merge/test_compiled_backend.py",
    "tests/unit/outer/merge/test_kernels.py",
    "tests/unit/outer/merge/whitening/test_compiled.py::test_any_fragment_has_the_bits_of_numpy",
    "tests/unit/outer/merge/whitening/test_matmul.py",
]
PRELUDE = """
import os, sys, numpy as np
from isles.proto.codec import decode, dispatch, encode, encode_state, numpy_codec, parallel
values = np.random.default_rng(1).standard_normal(2 * parallel.TASK_VALUES, np.float32)
def check():
    assert encode("step1.5", values) == numpy_codec.encode("step1.5", values)
    return parallel.vector_digest(decode(encode_state(values), num_values=values.size))
"""
LARGE = f"{PRELUDE}\ndispatch.LARGE_VALUES = values.size\ndigest = check()\n"


def run(*arguments, **variables):
    environment = os.environ | {name: str(value) for name, value in variables.items()}
    result = subprocess.run(
        [sys.executable, "-P", *arguments], cwd=ROOT, env=environment, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result


def test_a_small_model_does_not_load_numba():
    program = f"{PRELUDE}\nimport isles.outer.merge.backends\ncheck()\nprint('numba' in sys.modules)"
    assert run("-c", program).stdout == "False\n"


def test_without_numba_a_warning_says_that_numpy_is_used():
    errors = run("-c", f"import sys\nsys.modules['numba'] = None\n{LARGE}").stderr
    assert errors.count("RuntimeWarning: Cannot load the compiled kernels") == 1


@pytest.mark.soak  # the other tests compare the code for this processor
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "variables",
    [
        {"NUMBA_CPU_NAME": "generic", "NUMBA_BOUNDSCHECK": "1"},
        {"NUMBA_CPU_NAME": "haswell" if platform.machine() == "x86_64" else "generic", "NUMBA_CPU_FEATURES": ""},
    ],
    ids=["bounds checked", "narrower vectors"],
)
def test_code_for_other_processors_matches_numpy(tmp_path, variables):
    arguments = ["-m", "pytest", "-q", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'tests'}", *COMPARISONS]
    assert " passed" in run(*arguments, "-m", "not soak", NUMBA_CACHE_DIR=tmp_path, **variables).stdout
    assert list(tmp_path.rglob("*.nbc"))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_kernels_need_no_writable_folder_and_survive_a_fork():
    program = f"""
import errno, os
def refuse(*arguments, **options):  # file modes would not stop root
    raise OSError(errno.EROFS, "Read-only file system")
os.makedirs = refuse
{LARGE}
if not os.fork():
    os._exit(check() != digest)
print(os.wait()[1], sys.modules["isles.proto.codec.kernels"].quantise.stats.cache_path)
"""
    assert run("-c", program).stdout == "0 None\n"
