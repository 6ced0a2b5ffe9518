"""Start the emulated GPU in every Python process that has this folder on its PYTHONPATH."""

from support.emulated_gpu import imports
from support.startup.sitecustomize import add_start_barrier, run_prelude  # noqa: F401 - this module hides that one

imports.install()
