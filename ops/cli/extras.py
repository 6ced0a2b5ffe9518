"""Turn a missing optional library into an error that names the extra to install."""

from importlib.util import find_spec
from typing import Final

from isles.proto.errors import UsageError
from isles.proto.runtime.extras import install_text

EXTRAS: Final = {
    **dict.fromkeys(("aiohttp", "plotly", "prometheus_client"), "dashboard"),
    "tensorboard": "tensorboard",
    "wandb": "wandb",
    "bitsandbytes": "bitsandbytes",
    "openpyxl": "hf",
    **dict.fromkeys(("numpy", "safetensors", "threadpoolctl", "torch", "zstandard"), "train"),
    **dict.fromkeys(("PIL", "datasets", "huggingface_hub", "peft", "pyarrow", "transformers"), "hf"),
}
"""Import name -> the extra that installs it."""


def require(*names: str) -> None:
    """Raise UsageError if one of these libraries is not installed. Imports none of them."""
    for name in names:
        if find_spec(name) is None:
            raise _not_installed(name)


def missing_library(error: BaseException) -> UsageError | None:
    """Return the error to show if `error` is a failed import of an optional library, else None."""
    name = (error.name or "").partition(".")[0] if isinstance(error, ModuleNotFoundError) else ""
    return _not_installed(name) if name in EXTRAS else None


def _not_installed(name: str) -> UsageError:
    return UsageError(f"this command needs {name}, which is not installed here: run {install_text(EXTRAS[name])}")
