"""Keep the user's code from changing files in a trial. This guards against mistakes, and not against attacks."""

import os
import re
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from isles.ops.processes import landlock
from isles.proto.errors import UsageError
from isles.workers.trainer.data.storage.cache import cache_in

FLAG: Final = "--allow-writes"
EVERYWHERE: Final = "/"
"""The value of `FLAG` with which the user accepts a trial without protection."""
CONSENT: Final = f"If your code overwrites nothing that you need, add {FLAG} {EVERYWHERE}."
SYSTEM_FOLDERS: Final = ("/dev", "/dev/shm", "/proc")  # noqa: S108
"""For GPUs, for shared memory, and for the names of threads, without which CUDA does not start."""
TEMPORARY_VARIABLES: Final = (
    "TORCHINDUCTOR_CACHE_DIR",
    "TRITON_CACHE_DIR",
    "TORCH_EXTENSIONS_DIR",
    "PYTORCH_KERNEL_CACHE_PATH",
    "CUDA_CACHE_PATH",
    "MIOPEN_USER_DB_PATH",
    "MIOPEN_CUSTOM_CACHE_DIR",
    "NUMBA_CACHE_DIR",
)
"""Compilers get empty caches."""
HUB_FOLDERS: Final = ("hub", "datasets", "modules", "xet", "assets", "metrics", "evaluate")
"""In `HF_HOME`, unless a variable such as `HF_HUB_CACHE` names another place."""
DENIAL: Final = re.compile(
    r"Permission denied|PermissionError|cannot be opened|cross-device link|readonly database|unable to open database"
)
"""How Python, torch, safetensors and SQLite report a refused write."""


class Sandbox:
    """Lets code write only to `scratch`, a temporary folder, the download caches, and the `allowed` paths.

    Create it in the project's folder. The code may later run in a view of that, wherever `scratch` is.
    """

    def __init__(self, scratch: Path, allowed: Sequence[str]) -> None:
        self.scratch, self.allowed = scratch, allowed
        self._project = Path.cwd()
        self._temporary = Path(mkdtemp(prefix=".isles-"))  # short, since Unix sockets are made in it

    @property
    def variables(self) -> dict[str, str]:
        """The variables to add for the code, which name the temporary folder."""
        caches = {name: str(self._temporary / name.lower()) for name in TEMPORARY_VARIABLES}
        return {"TMPDIR": str(self._temporary), **caches}

    def check(self, environment: Mapping[str, str]) -> None:
        """Raise UsageError unless the project can be protected, or the user has allowed writes to it."""
        if EVERYWHERE in self.allowed:
            return
        if not landlock.is_available():
            raise UsageError(
                "A trial runs your code, and this system cannot keep that from changing files: it lacks Landlock, "
                f"a part of Linux 5.13 and newer. {CONSENT}"
            )
        for folder in (*map(Path, SYSTEM_FOLDERS), *download_caches(environment)):
            if self._project.is_relative_to(folder.resolve()):
                raise UsageError(f"A trial cannot protect a project in {folder}, which must stay writable. {CONSENT}")

    def call[Result](self, work: Callable[[], Result], environment: Mapping[str, str]) -> Result:
        """Call `work`, which runs or starts the user's code with this environment. Raises what `check` does."""
        self.check(environment)
        if EVERYWHERE in self.allowed:
            return work()
        folders = [*download_caches(environment), *map(Path, (*self.allowed, *self.variables.values()))]
        for folder in folders:
            with suppress(OSError):  # only what exists can be allowed
                folder.mkdir(parents=True)
        paths = [self.scratch, *map(Path, SYSTEM_FOLDERS), *folders]
        return landlock.call_limited([path for path in paths if os.path.exists(path)], work)

    def close(self) -> None:
        shutil.rmtree(self._temporary, ignore_errors=True)


def download_caches(environment: Mapping[str, str]) -> list[Path]:
    """Return the caches of Hugging Face, torch and isles. Even a cached file is read under a lock that is written."""

    def folder(variable: str, default: Path) -> Path:
        return Path(os.path.expanduser(environment.get(variable) or default))

    root = folder("XDG_CACHE_HOME", Path("~/.cache"))
    home = folder("HF_HOME", root / "huggingface")
    caches = [folder(f"HF_{name.upper()}_CACHE", home / name) for name in HUB_FOLDERS]
    former = [folder("HUGGINGFACE_HUB_CACHE", home / "hub")]
    return [*caches, *former, cache_in(home), folder("TORCH_HOME", root / "torch") / "hub"]


def denial_remedy(output: Iterable[str], allowed: Sequence[str]) -> str:
    """Return what to do if the output of failed code shows a refused write, and otherwise an empty string."""
    text = "\n".join(output)
    if EVERYWHERE in allowed or not DENIAL.search(text):
        return ""
    remedy = (
        "A trial may not change your files, so it can write only to its copy of the project. Point that output to a "
        f"new path in the project, or let the trial write to its folder with {FLAG} FOLDER."
    )
    if "cross-device link" not in text:
        return remedy
    return (  # the code may have run on a host, whose kernel is not known here
        "Before Linux 5.19, as on Ubuntu 22.04, a trial cannot move any file to another folder, as Triton's cache does "
        f"for torch.compile. {CONSENT} On a newer kernel, the cause is another: {remedy}"
    )
