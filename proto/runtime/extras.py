"""Turn a missing optional library into an error that says how to install its extra."""

import shlex
import sys
from importlib.util import find_spec
from typing import Final

from isles.proto.errors import ConfigError

EXTRAS: Final = {
    **dict.fromkeys(("aiohttp", "plotly", "prometheus_client"), "dashboard"),
    "tensorboard": "tensorboard",
    "wandb": "wandb",
    "bitsandbytes": "bitsandbytes",
    "matplotlib": "plot",
    "opacus": "opacus",
    "openpyxl": "hf",
    **dict.fromkeys(("numpy", "safetensors", "threadpoolctl", "torch", "zstandard"), "train"),
    **dict.fromkeys(("PIL", "datasets", "huggingface_hub", "peft", "pyarrow", "transformers"), "hf"),
}
"""Import name -> the extra that installs it."""


def require(*libraries: str, purpose: str = "This command", extra: str = "") -> None:
    """Raise the error of `not_installed` if one of these libraries is missing. Imports none of them."""
    for library in libraries:
        if find_spec(library) is None:
            raise not_installed(library, purpose, extra)


def missing_library(error: BaseException) -> ConfigError | None:
    """Return the error to show if `error` is a failed import of an optional library, else None."""
    library = (error.name or "").partition(".")[0] if isinstance(error, ModuleNotFoundError) else ""
    return not_installed(library) if library in EXTRAS else None


def not_installed(library: str, purpose: str = "This command", extra: str = "") -> ConfigError:
    """Return the error for a library that `purpose`, such as a flag, needs. `extra` defaults to that in `EXTRAS`."""
    command = install_text(extra or EXTRAS[library])
    return ConfigError(f"{purpose} needs {library}, which is not installed. Run {command}.")


def install_text(extra: str) -> str:
    """Continue "Run" with the command. Only this interpreter's pip finds the installed isles, which is not on PyPI."""
    if "-packages/isles/" not in __file__:  # no look at the disk, because state machines import this
        return f"`pip install -e '.[{extra}]'` in the isles checkout"
    return f"`{shlex.quote(sys.executable)} -m pip install 'isles[{extra}]'`"
