"""Pack this checkout for a borrowed GPU machine that is offline, and has only Python 3.12 and torch 2.11.

    python scripts/offline_kit/pack.py FOLDER     # here
    . FOLDER/enter.sh                             # there: installs isles, and enters a copy of the checkout

The kit is for `tests/gpu` and `benchmarks/gpu`. isles does not support those versions.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from rewrite import for_python_3_12  # type: ignore[import-not-found]  # beside this script

HERE: Final = Path(__file__).resolve().parent
CHECKOUT: Final = HERE.parent.parent
LIBRARIES: Final = (
    "annotated-types", "backports.zstd", "blake3", "msgpack", "pydantic", "pydantic_core",
    "pytest-randomly", "pyzmq", "structlog", "tenacity", "typing-inspection", "typing_extensions", "zstandard",
)  # fmt: skip
"""The kit includes these wheels, because GPU machines often lack them or have older versions."""
PLATFORMS: Final = ("manylinux_2_28_x86_64", "manylinux_2_26_x86_64", "manylinux2014_x86_64")


def copy_source(copy: Path) -> None:
    names = subprocess.check_output(["git", "ls-files", "-z"], cwd=CHECKOUT, text=True)  # noqa: S607
    for name in filter(None, names.split("\0")):
        source, target = CHECKOUT / name, copy / name
        if name.startswith(("docs/", "tests/compat/")):
            continue
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, target)
        if name.endswith(".py"):
            target.write_text(for_python_3_12(source.read_text()))


def pip(*arguments: str | Path) -> None:
    subprocess.run([sys.executable, "-m", "pip", *arguments, "--quiet", "--no-deps"], check=True)


def main(folder: Path) -> None:
    wheels = folder / "wheels"
    wheels.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as copy:
        copy_source(Path(copy))
        shutil.make_archive(str(folder / "source"), "gztar", copy)
        pip("wheel", "--wheel-dir", wheels, copy)
    target = ["--python-version=3.12", "--only-binary=:all:", *(f"--platform={one}" for one in PLATFORMS)]
    pip("download", "--dest", wheels, "--constraint", CHECKOUT / "constraints.txt", *target, *LIBRARIES)
    for name in ("enter.sh", "isles_stand_ins.py"):
        shutil.copy(HERE / name, folder)


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    main(Path(sys.argv[1]))
