"""Compile `backend.cpp` once for each source, torch and Python, and load it."""

import fcntl
import hashlib
import os
import subprocess
import sysconfig
from functools import cache
from importlib.machinery import PathFinder
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

PATH_VARIABLE = "EMULATED_GPU_LIBRARY"
SOURCE = Path(__file__).with_name("backend.cpp")
CACHE = Path(__file__).parents[3] / "build" / "emulated_gpu"


def build():
    """Return the compiled library. Of several processes, one compiles and the others wait."""
    torch = Path(PathFinder.find_spec("torch").origin).parent
    if (torch / "lib" / "libtorch_cuda.so").exists():
        raise RuntimeError(
            f"The emulated GPU needs a CPU build of torch, but {torch} is built for CUDA. Install one with "
            "`make clean setup TORCH_SOURCE=...`, or test on real GPUs with `make gpu`."
        )
    includes = (torch / "include", torch / "include/torch/csrc/api/include", sysconfig.get_path("include"))
    command = ["g++", "-std=c++20", "-O1", "-shared", "-fPIC", *(f"-I{folder}" for folder in includes)]
    links = [f"-L{torch}/lib", "-lc10", "-ltorch_cpu", f"-Wl,-rpath,{torch}/lib"]
    inputs = SOURCE.read_bytes() + (torch / "version.py").read_bytes() + " ".join(command).encode()
    path = CACHE / f"{hashlib.sha256(inputs).hexdigest()[:16]}.so"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            unfinished = path.with_suffix(".new")
            subprocess.run([*command, SOURCE, "-o", unfinished, *links], check=True)
            unfinished.replace(path)
    return path


@cache
def load():
    """Return the backend as a module."""
    spec = spec_from_file_location("backend", os.environ[PATH_VARIABLE])
    backend = module_from_spec(spec)
    spec.loader.exec_module(backend)
    return backend
