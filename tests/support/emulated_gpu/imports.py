"""Adapt torch, bitsandbytes and the launcher when they are imported, so that a broker still starts without torch."""

import sys
from types import ModuleType

from support.emulated_gpu import card, library


def is_installed():
    return any(isinstance(finder, _Finder) for finder in sys.meta_path)


def install():
    sys.meta_path.insert(0, _Finder())
    sys.modules["triton"] = None  # a CUDA build of torch brings it, but its kernels need a driver


def _import_torch(module, execute):
    # torch looks for CUDA's hooks once, during its import.
    library.load().begin(card.num_visible())
    card.reset_limits()
    execute(module)
    from support.emulated_gpu import cuda_module, kernels

    kernels.install()
    cuda_module.install()


def _import_overrides(module, execute):
    """Leave out the kernels that a CUDA build registers from Python, such as Triton's."""
    execute(module)
    module._register_all_overrides = lambda: None


def _import_bitsandbytes(module, execute):
    from support.emulated_gpu import kernels

    sys.modules["bitsandbytes.backends.cuda.ops"] = ModuleType("ops")
    execute(module)
    kernels.route_bitsandbytes()


def _import_launcher(module, execute):
    execute(module)
    module.GPU_DRIVER_FILES = (__file__,)


IMPORTERS = {
    "torch": _import_torch,
    "torch._native.registry": _import_overrides,
    "bitsandbytes": _import_bitsandbytes,
    "isles.ops.launcher.gpus": _import_launcher,
}


class _Finder:
    def find_spec(self, name, path, target=None):
        if name not in IMPORTERS:
            return None
        specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if finder is not self)
        if spec := next(filter(None, specs), None):
            execute = spec.loader.exec_module
            spec.loader.exec_module = lambda module: IMPORTERS[name](module, execute)
        return spec
