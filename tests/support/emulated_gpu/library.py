"""Compile `backend.cpp` once for each source, torch and Python, and load it."""

import fcntl
import hashlib
import mmap
import os
import shutil
import struct
import subprocess
import sysconfig
from functools import cache
from importlib.machinery import PathFinder
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

PATH_VARIABLE = "EMULATED_GPU_LIBRARY"
SOURCE = Path(__file__).with_name("backend.cpp")
CACHE = Path(__file__).parents[3] / "build" / "emulated_gpu"
CUDA_LIBRARY = "torch/lib/libtorch_cuda.so"
PT_DYNAMIC, DT_INIT_ARRAYSZ = 2, 27


def build():
    """Return the compiled library. Of several processes, one compiles and the others wait."""
    torch = Path(PathFinder.find_spec("torch").origin).parent
    includes = (torch / "include", torch / "include/torch/csrc/api/include", sysconfig.get_path("include"))
    command = ["g++", "-std=c++20", "-O1", "-shared", "-fPIC", *(f"-I{folder}" for folder in includes)]
    links = [f"-L{torch}/lib", "-lc10", "-ltorch_cpu", f"-Wl,-rpath,{torch}/lib"]
    inputs = SOURCE.read_bytes() + (torch / "version.py").read_bytes() + " ".join(command).encode()
    path = CACHE / f"{hashlib.sha256(inputs).hexdigest()[:16]}.so"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            if (torch.parent / CUDA_LIBRARY).exists():
                copy = _copy_without_constructors(torch.parent, path.with_suffix(""))
                # The backend loads the copy, and torch then takes it for its own, which has the same name. It comes
                # after libtorch_cpu, since both have Gloo's functions.
                links = [f"-Wl,-rpath,{copy.parent},--no-as-needed", *links, copy]
            unfinished = path.with_suffix(".new")
            subprocess.run([*command, SOURCE, "-o", unfinished, *links], check=True)
            unfinished.replace(path)
    return path


def _copy_without_constructors(packages, folder):
    """Make a libtorch_cuda that has every symbol, but registers no kernels and no hooks, as if it were absent."""
    shutil.rmtree(folder, ignore_errors=True)
    (copy := folder / CUDA_LIBRARY).parent.mkdir(parents=True)
    for needed in (packages / "nvidia", *packages.glob("torch/lib/*.so*")):  # it finds them by relative paths
        (folder / needed.relative_to(packages)).symlink_to(needed)
    copy.unlink()
    shutil.copy(packages / CUDA_LIBRARY, copy)
    with copy.open("r+b") as file, mmap.mmap(file.fileno(), 0) as elf:
        first, size, count = struct.unpack_from("<32xQ14xHH", elf)
        segments = (struct.unpack_from("<I4xQ16xQ", elf, first + number * size) for number in range(count))
        [entries] = (range(start, start + length, 16) for kind, start, length in segments if kind == PT_DYNAMIC)
        [entry] = (one for one in entries if struct.unpack_from("<q", elf, one) == (DT_INIT_ARRAYSZ,))
        struct.pack_into("<Q", elf, entry + 8, 0)
    return copy


@cache
def load():
    """Return the backend as a module. Call it before torch loads its libraries."""
    spec = spec_from_file_location("backend", os.environ[PATH_VARIABLE])
    backend = module_from_spec(spec)
    spec.loader.exec_module(backend)
    return backend
