"""Install packages into this environment: `python -m scripts.install ARGUMENTS`, with arguments of `pip install`.

uv does it, with pip's settings. It downloads and unpacks on all cores, and so takes a third of pip's time for torch.
"""

import subprocess
import sys
from pathlib import Path

from ops.hosts.bootstrap import Installer  # noqa: TID251 - isles is not installed yet

PIP = (sys.executable, "-m", "pip", "install", "--disable-pip-version-check", "--no-compile")


def main() -> int:
    arguments = ["--only-binary", ":all:", "--no-binary", "isles", "-c", "constraints.txt"]
    has_uv = subprocess.call([*PIP, *arguments, "--quiet", "uv"]) == 0
    arguments += sys.argv[1:]
    if has_uv and Installer(Path(sys.prefix)).install_in_root(arguments):
        return 0
    # Only pip knows all of its settings, such as a keyring, and a folder of wheels may lack uv.
    sys.stdout.write("installing with pip instead of uv\n")
    sys.stdout.flush()
    return subprocess.call([*PIP, *arguments])


if __name__ == "__main__":
    sys.exit(main())
