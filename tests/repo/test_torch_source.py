"""`make` and the image take torch from TORCH_SOURCE, or stop. pip is real, and the wheels are empty."""

import os
import re
import shutil
import subprocess
import sys
import venv
import zipfile

import pytest

pytestmark = pytest.mark.long


def index_with(folder, version):
    """Write an index with one release of torch, whose wheel is in its folder `torch`."""
    (folder / "torch").mkdir(parents=True)
    name, info = f"torch-{version}-py3-none-any.whl", f"torch-{version}.dist-info"
    with zipfile.ZipFile(folder / "torch" / name, "w") as wheel:
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: torch\nVersion: {version}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
    (folder / "torch/index.html").write_text(f'<!DOCTYPE html><a href="{name}">{name}</a>')
    return folder.as_uri()


@pytest.mark.parametrize("installer", ["make", "image"])
@pytest.mark.parametrize(
    ("version", "is_index", "is_installed"),
    [("2+cu126", True, True), ("2", False, True), ("1+cu128", True, False), ("1+cu128", False, False)],
)
@pytest.mark.in_ci(
    "2+cu126-True-True-make", "2-False-True-image", "1+cu128-True-False-image", "1+cu128-False-False-make"
)
def test_the_first_installation_never_takes_another_build(root, tmp_path, installer, version, is_index, is_installed):
    import pip

    shutil.copy(root / "Makefile", tmp_path)
    shutil.copytree(root / "scripts", tmp_path / "scripts")
    for name in ("constraints.txt", "train.txt"):
        (tmp_path / name).write_text("torch==2")
    venv.create(tmp_path / ".venv", symlinks=True)
    packages = tmp_path / f".venv/lib/python3.{sys.version_info.minor}/site-packages"
    (packages / "pip").symlink_to(pip.__path__[0])
    other, source = index_with(tmp_path / "other", "2+cu130"), index_with(tmp_path / "my source", version)
    (tmp_path / "pip.conf").write_text(f"[install]\nindex-url={other}\nextra-index-url={other}\nfind-links=other/torch")
    variables = {
        "PATH": os.environ["PATH"],
        "PIP_CONFIG_FILE": "pip.conf",
        "TORCH_SOURCE": source if is_index else "my source/torch",
        "INSTALL": ".venv/bin/python -m pip install --disable-pip-version-check -c constraints.txt",
    }
    step = re.search(r"ARG TORCH_SOURCE=.*?^RUN (.*?)\n\n", (root / "Dockerfile").read_text(), re.DOTALL | re.MULTILINE)
    command = ["make", "switch-torch"] if installer == "make" else ["sh", "-c", step[1]]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
    assert [path.stem for path in packages.glob("torch-*")] == [f"torch-{version}"] * is_installed, done.stderr
    assert (done.returncode, "TORCH_SOURCE" in done.stderr) == ((0, False) if is_installed else (2, True))
