"""Import the libraries in the fork server, and tell for which processes those imports are right."""

import importlib
import os
import pkgutil
import sys
import tempfile
from contextlib import contextmanager

from isles.workers.tracking import observer

MODULES = """
isles.ops.cli.main isles.ops.cli.services isles.ops.cli.up isles.ops.cli.export isles.ops.cli.status
isles.ops.admin.export isles.ops.launcher.start isles.ops.launcher.launch isles.brokers.service isles.outer.service
isles.workers.trainer.training.worker isles.workers.trainer.training.evaluator isles.workers.trainer.tasks.gpt
isles.workers.trainer.tasks.pretrained_base torch._dynamo torch._inductor.compile_fx torch.distributed.run
isles.workers.trainer.tasks.pretrained isles.ops.cli.check isles.ops.cli.replay isles.ops.audit.collect
isles.outer.merge.backends isles.outer.merge.numpy_backend isles.proto.transport.zmq_transport
isles.proto.transport.broker_group structlog rich.progress nacl.bindings torch._inductor.compiler_bisector
transformers.modeling_utils transformers.models.auto.tokenization_auto transformers.models.llama.modeling_llama peft
"""
"""None of these starts a thread or opens a device. pyarrow and bitsandbytes would."""
NATIVE_PREFIXES = ("PYTHON", "LC_", "LD_", "MALLOC_", "OMP_", "MKL_", "OPENBLAS_", "NPY_", "ATEN_", "TORCH_", "TQDM_")
"""Variables that are read at the start where `watching_variables` cannot see it."""
APPLIED_LATER = """
PYTHONPATH PYTHONUNBUFFERED PYTHONDONTWRITEBYTECODE TMPDIR HOME XDG_CACHE_HOME HF_HOME HF_HUB_OFFLINE HF_HUB_DISABLE_XET
HF_HUB_DISABLE_TELEMETRY HF_HUB_DOWNLOAD_TIMEOUT HF_HUB_ETAG_TIMEOUT TORCHINDUCTOR_CACHE_DIR TEST_START_BARRIER
SCRIPT_JOURNAL
"""
"""Variables that each forked process reads again."""
HARMLESS = """
CI COLUMNS LINES LANG LOGNAME PYTHON USER TORCH_CPP_LOG_LEVEL TORCH_NCCL_ASYNC_ERROR_HANDLING
PYTORCH_NVML_BASED_CUDA_CHECK KMP_DUPLICATE_LIB_OK
"""
"""Variables whose effect on the imports does not matter to a test on the CPU."""
MACHINE_TUNING = {"OPENBLAS_CORETYPE", "OPENBLAS_L2_SIZE"}
"""Some machines set these for all processes. A test with a bare environment may drop them, but not change them."""
ONE_THREAD = {"MKL_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
"""Implied by the server's OMP_NUM_THREADS."""
HUB_HOME = "/HF_HOME_OF_THE_FORKED_PROCESS"


@contextmanager
def watching_variables():
    """Yield a set that collects the environment variables that are looked up by name, and not in a loop over all."""
    names, scanners, plain = set(), set(), type(os.environ)

    class Watched(plain):
        def __iter__(self):
            scanners.add(sys._getframe(1).f_code)
            return super().__iter__()

        def keys(self):
            scanners.add(sys._getframe(1).f_code)
            return super().keys()

        def __getitem__(self, name):
            if sys._getframe(1).f_code not in scanners:
                names.add(name)
            return super().__getitem__(name)

    os.environ.__class__ = Watched
    yield names
    os.environ.__class__ = plain


class Libraries:
    """The modules of the server, and what they took from its environment."""

    def __init__(self):
        os.environ["HF_HOME"] = HUB_HOME
        self._environment = ONE_THREAD | dict(os.environ)
        self._own_folders = os.environ["PYTHONPATH"].split(os.pathsep)
        with watching_variables() as self._read:
            for name in MODULES.split():
                importlib.import_module(name)
        assert len(os.listdir("/proc/self/task")) == 1, "An import has started a thread, which makes forking unsafe."
        namespaces = [getattr(module, "__dict__", {}) for module in list(sys.modules.values())]
        self._hub_paths = [
            (namespace, name)
            for namespace in namespaces
            for name, value in namespace.items()
            if type(value) is str and value.startswith(HUB_HOME) and namespace is not globals()
        ]

    def conflicts(self, environment, folders):
        """Return the variables and modules with which a cold start would import differently.

        `folders` come first on the process's `sys.path`.
        """
        changed = {name for name, _ in (ONE_THREAD | environment).items() ^ self._environment.items()}
        changed -= {*APPLIED_LATER.split(), *HARMLESS.split(), *(MACHINE_TUNING - environment.keys())}
        if environment.get("PYTHONHASHSEED") == "0":  # isles only wants one seed for all, which forked processes have
            changed.discard("PYTHONHASHSEED")
        fixed = {name for name in changed if name in self._read or name.startswith(NATIVE_PREFIXES)}
        return fixed | (self._shadowed(folders) - {"isles"})

    def adapt(self, folders):
        """In a forked process, apply its environment and its `folders`, and draw new random seeds."""
        if "isles" in self._shadowed(folders):  # the code of a release
            sys.meta_path[:] = [one for one in sys.meta_path if not one.__module__.startswith("isles.")]
            for name in [name for name in sys.modules if name.partition(".")[0] == "isles"]:
                del sys.modules[name]
        else:
            sys.modules["sitecustomize"].add_start_barrier(sys.modules["isles.workers.learner.learner"])
        sys.path[:] = [*folders, *(folder for folder in sys.path if folder not in self._own_folders)]
        importlib.invalidate_caches()
        sys.dont_write_bytecode = bool(os.environ.get("PYTHONDONTWRITEBYTECODE"))
        tempfile.tempdir = None
        home = importlib.reload(sys.modules["huggingface_hub.constants"]).HF_HOME
        for namespace, name in self._hub_paths:
            namespace[name] = namespace[name].replace(HUB_HOME, home)
        sys.modules["numpy"].random.seed()
        sys.modules["torch"].default_generator.seed()
        sys.modules["sitecustomize"].run_prelude()
        if observer.JOURNAL_VARIABLE in os.environ and "isles" in sys.modules:  # as its import would have done
            observer.start(imported=())

    def _shadowed(self, folders):
        others = [folder for folder in folders if folder not in self._own_folders]
        return {module.name for module in pkgutil.iter_modules(others) if module.name in sys.modules}
