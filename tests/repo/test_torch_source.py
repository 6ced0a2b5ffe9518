"""`make` and the image take torch from TORCH_SOURCE, or stop. pip and uv are real, and the wheels are empty."""

import os
import re
import shutil
import subprocess
import sys
import venv
import zipfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.long


def index_with(folder, version, package="torch", requires=""):
    """Add one release of a package to an index. Its wheel is in the folder with the package's name."""
    (folder / package).mkdir(parents=True)
    name, info = f"{package}-{version}-py3-none-any.whl", f"{package}-{version}.dist-info"
    needs = f"Requires-Dist: {requires}\n" if requires else ""
    with zipfile.ZipFile(folder / package / name, "w") as wheel:
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {package}\nVersion: {version}\n{needs}")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{package}.py", "")
        wheel.writestr(f"{info}/RECORD", "")
    (folder / package / "index.html").write_text(f'<!DOCTYPE html><a href="{name}">{name}</a>')
    return folder.as_uri()


@pytest.fixture
def packages(root, tmp_path):
    """Copy what `make` needs into `tmp_path`, and return the folder of packages of its environment, which has pip."""
    import pip

    shutil.copy(root / "Makefile", tmp_path)
    for name in ("scripts", "ops"):
        (tmp_path / name).symlink_to(root / name)
    for name in ("constraints.txt", "train.txt"):
        (tmp_path / name).write_text("torch==2")
    venv.create(tmp_path / ".venv", symlinks=True)
    folder = tmp_path / f".venv/lib/python3.{sys.version_info.minor}/site-packages"
    (folder / "pip").symlink_to(pip.__path__[0])
    return folder


@pytest.mark.parametrize("installer", ["make", "image"])
@pytest.mark.parametrize(
    ("version", "is_index", "is_installed"),
    [("2+cu126", True, True), ("2", False, True), ("1+cu128", True, False), ("1+cu128", False, False)],
)
@pytest.mark.in_ci(
    "2+cu126-True-True-make", "2-False-True-image", "1+cu128-True-False-image", "1+cu128-False-False-make"
)
def test_the_first_installation_never_takes_another_build(
    root, tmp_path, packages, installer, version, is_index, is_installed
):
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


@pytest.mark.parametrize(
    ("case", "installer"), [("uv", "uv"), ("index without uv", "pip"), ("constraint", "pip"), ("only a folder", "pip")]
)
def test_other_packages_follow_pips_settings_and_leave_torch_as_it_is(tmp_path, packages, case, installer):
    """The default index has another build of torch. uv's own settings name a wrong index."""
    other = index_with(tmp_path / "other", "2+cu130")
    source = index_with(tmp_path / "source", "2+cpu", requires="runtime")
    wrong = index_with(tmp_path / "wrong", "9", "trainer")
    index_with(tmp_path / "source", "1", "runtime")
    index_with(tmp_path / "other", "1", "trainer", requires="torch")
    with (tmp_path / "other/trainer/index.html").open("a") as page:
        page.write('<a href="trainer-2.tar.gz">trainer-2.tar.gz</a>')  # only wheels count
    if case != "index without uv":
        index_with(tmp_path / "other", "1", "uv")
        (tmp_path / ".venv/bin/uv").symlink_to(Path(sys.executable).with_name("uv"))
    (tmp_path / "pip.conf").write_text(f"[install]\nindex-url={other}\nextra-index-url={other}\nfind-links=")
    (tmp_path / "uv.toml").write_text(f'[[index]]\nurl = "{wrong}"')
    variables = {"PATH": os.environ["PATH"], "PIP_CONFIG_FILE": "pip.conf", "TORCH_SOURCE": source, "UV_INDEX": wrong}
    if case == "constraint":
        variables["PIP_CONSTRAINT"] = "train.txt"
    if case == "only a folder":
        (tmp_path / "wheels").mkdir()
        for wheel in (*tmp_path.glob("source/*/*.whl"), *tmp_path.glob("other/trainer/*.whl")):
            shutil.copy(wheel, tmp_path / "wheels")
        variables |= {"PIP_NO_INDEX": "1", "TORCH_SOURCE": "wheels"}
    command = ["make", "--eval", "trainer: switch-torch; $(INSTALL) trainer", "trainer"]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    installers = {path.parent.stem: path.read_text().strip() for path in packages.glob("[rt]*/INSTALLER")}
    assert installers == {"torch-2+cpu": "pip", "runtime-1": "pip", "trainer-1": installer}
    assert re.search(r"trainer(-|==)1", done.stdout + done.stderr)
    assert not list(packages.glob("__pycache__/[rt]*"))
