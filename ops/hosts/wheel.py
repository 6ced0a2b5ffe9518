"""Build what a host installs: a wheel of the running isles, and if the host cannot fetch it, one of uv."""

import base64
import hashlib
import importlib.metadata
import importlib.util
import io
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

import isles
from isles.ops.hosts.bootstrap import UV_VERSION_MIN
from isles.ops.hosts.errors import SetupError, one_line
from isles.proto.errors import UsageError

SUBPACKAGES: Final = ("brokers", "ops", "outer", "proto", "workers")
"""In an editable installation, these are not below the folder of `isles`."""
WHEEL_METADATA: Final = "Wheel-Version: 1.0\nGenerator: isles\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
DOWNLOAD_SECONDS: Final = 600.0
UV_PLATFORMS: Final = {
    ("Linux", "x86_64"): "manylinux2014_x86_64",
    ("Linux", "aarch64"): "manylinux_2_28_aarch64",
    ("Darwin", "arm64"): "macosx_11_0_arm64",
}
"""Wheel tags for the systems that torch has wheels for."""


def build_wheel() -> tuple[str, bytes]:
    """Return the file name and content of a wheel of the imported code. Equal code gives equal bytes.

    It needs no build tool, and works alike for an editable checkout and an installed copy.
    """
    try:
        distribution = importlib.metadata.distribution("isles")
    except importlib.metadata.PackageNotFoundError:
        raise UsageError("--hosts needs isles to be installed here. Run `pip install .` in its checkout.") from None
    stem = f"isles-{distribution.version}"
    members = {name: path.read_bytes() for name, path in sorted(_package_files())}
    metadata = distribution.read_text("METADATA") or distribution.read_text("PKG-INFO") or ""
    members[f"{stem}.dist-info/METADATA"] = metadata.encode()
    members[f"{stem}.dist-info/WHEEL"] = WHEEL_METADATA.encode()
    members[f"{stem}.dist-info/entry_points.txt"] = (distribution.read_text("entry_points.txt") or "").encode()
    record = [f"{name},sha256={_hash(data)},{len(data)}\n" for name, data in members.items()]
    members[f"{stem}.dist-info/RECORD"] = "".join([*record, f"{stem}.dist-info/RECORD,,\n"]).encode()
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, data in members.items():
            archive.writestr(zipfile.ZipInfo(name), data, zipfile.ZIP_DEFLATED)
    return f"{stem}-py3-none-any.whl", buffer.getvalue()


def _package_files() -> Iterator[tuple[str, Path]]:
    top = Path(isles.__file__).parent
    yield from ((f"isles/{path.name}", path) for path in [*top.glob("*.py"), *top.glob("py.typed")])
    for name in SUBPACKAGES:
        spec = importlib.util.find_spec(f"isles.{name}")
        assert spec is not None
        assert spec.origin is not None
        folder = Path(spec.origin).parent
        for path in [*folder.rglob("[!.]*.py"), *folder.rglob("static/[!.]*")]:
            yield f"isles/{name}/{path.relative_to(folder).as_posix()}", path


def _hash(data: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()


def installed_versions() -> list[str]:
    """List this environment's packages as `name==version`, without build labels such as `+cpu`."""
    versions = {one.name: one.version for one in reversed(list(importlib.metadata.distributions())) if one.name}
    return sorted(f"{name}=={version.partition('+')[0]}" for name, version in versions.items() if name != "isles")


@cache
def download_uv(system: str, machine: str) -> bytes:
    """Download a wheel of uv for another machine with this machine's pip. Raises SetupError."""
    remedy = "Install uv or pip there (on Debian and Ubuntu: apt install python3-pip)."
    if (system, machine) not in UV_PLATFORMS:
        raise SetupError(f"The host has no uv, and none is known for {system} on {machine}. {remedy}")
    flags = ["--quiet", "--no-deps", "--only-binary=:all:", f"--platform={UV_PLATFORMS[system, machine]}"]
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, *_pip(), "download", *flags, "--dest", folder, "uv>={}.{}".format(*UV_VERSION_MIN)]
        try:
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=DOWNLOAD_SECONDS, check=False
            )
        except subprocess.TimeoutExpired:
            raise SetupError(f"The host has no uv, and downloading it here timed out. {remedy}") from None
        for path in Path(folder).glob("uv-*.whl"):
            return path.read_bytes()
    raise SetupError(f"The host has no uv, and downloading it here failed: {one_line(done.stderr[-300:])} {remedy}")


def _pip() -> list[str]:
    """Return the interpreter's arguments that run pip. An environment made by uv has only the copy in ensurepip."""
    spec = None if importlib.util.find_spec("pip") else importlib.util.find_spec("ensurepip")
    bundled = sorted(Path(spec.origin).parent.glob("_bundled/pip-*.whl")) if spec and spec.origin else []
    return [str(bundled[-1] / "pip")] if bundled else ["-m", "pip"]
