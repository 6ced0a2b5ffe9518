"""Install packages into this environment with uv: `python -m scripts.install ARGUMENTS`, as for `pip install`.

uv downloads and unpacks on all cores, and so takes a third of pip's time for torch. It follows pip's settings, and not
its own. If this program fails, `make` runs pip.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

from ops.hosts.bootstrap import Installer, pip_settings  # noqa: TID251 - isles is not installed yet

PASSED_ON = "index-url extra-index-url no-index find-links trusted-host cert client-cert proxy timeout default-timeout"
HARMLESS = "config-file cache-dir no-cache-dir compile disable-pip-version-check progress-bar quiet root-user-action"
"""Settings of pip that do not change what is installed."""
PINNED_WHEELS = ("--only-binary", ":all:", "--no-binary", "isles", "-c", "constraints.txt")


def main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C needs no traceback
    if others := pip_settings().keys() - {*PASSED_ON.split(), *HARMLESS.split()}:
        sys.exit(f"installing with pip, because of its settings {', '.join(sorted(others))}")
    for name in [name for name in os.environ if name.startswith("UV_") and name != "UV_CACHE_DIR"]:
        del os.environ[name]
    os.environ["UV_NO_CONFIG"] = "1"
    get_uv = [sys.executable, "-m", "pip", "install", "--disable-pip-version-check", "--quiet", *PINNED_WHEELS, "uv"]
    if subprocess.call(get_uv) or not Installer(Path(sys.prefix)).install_in_root([*PINNED_WHEELS, *sys.argv[1:]]):
        sys.exit("installing with pip, because uv has failed")


if __name__ == "__main__":
    main()
