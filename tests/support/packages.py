"""Tiny packages that pip and uv install without an index."""

import shutil
import zipfile
from pathlib import Path

PYPROJECT = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'


def write_wheel(folder, name, version, needs="", files=None):
    """Write a wheel that has an empty module, or else `files`. Return its file name."""
    info, path = f"{name}-{version}.dist-info", Path(folder, f"{name}-{version}-py3-none-any.whl")
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n" + (needs and f"Requires-Dist: {needs}\n")
    with zipfile.ZipFile(path, "w") as wheel:
        for member, text in (files or {f"{name}.py": ""}).items():
            wheel.writestr(member, text)
        wheel.writestr(f"{info}/METADATA", metadata)
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
    return path.name


def write_editable_project(folder, code):
    """Write a project with the module `lab` in a src layout. This file becomes its build backend."""
    (folder / "src").mkdir(parents=True, exist_ok=True)
    (folder / "src/lab.py").write_text(code)
    (folder / "pyproject.toml").write_text(PYPROJECT)
    shutil.copy(__file__, folder / "backend.py")


def build_editable(wheel_directory, config_settings=None, metadata_directory=None):
    Path("built").touch()  # as setuptools leaves its metadata in the project
    return write_wheel(wheel_directory, "lab", "1", files={"lab.pth": f"{Path('src').resolve()}\n"})
