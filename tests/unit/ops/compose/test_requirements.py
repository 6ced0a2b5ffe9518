"""`--requirements` on top of the image's packages, with real pip and stand-in wheels."""

import os
import subprocess
from importlib.metadata import version

import pytest

from isles.ops.compose.requirements import install, remove_unused
from isles.proto.errors import ConfigError
from isles.proto.observability.logs import make_logger
from isles.workers.tracking.working_directory import WorkingDirectory
from support.packages import write_editable_project, write_wheel

pytestmark = pytest.mark.long


@pytest.fixture
def work(tmp_path, monkeypatch):
    (source := tmp_path / "input").mkdir()
    for one in (("vision", "1", "torch>=2"), ("vision", "2", "torch>=99"), ("torch", "99"), ("pydantic", "1.10")):
        write_wheel(tmp_path, *one)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", tmp_path.as_uri())
    return WorkingDirectory(source, tmp_path / "work", source)


def installed(work, text):
    (work.source / "requirements.txt").write_text(text)
    return install("requirements.txt", work.parent.with_name("environments"), work, make_logger("prepare", "test"))


def printed(folder, program):
    return subprocess.check_output([folder / "bin/python", "-I", "-c", program], text=True).strip()


@pytest.mark.parametrize(("text", "torch"), [("vision\ntorch>=2", version("torch")), ("vision\ntorch==99", "99")])
def test_torch_is_replaced_only_on_request(work, text, torch):
    assert printed(installed(work, text), "import importlib.metadata as m; print(m.version('torch'))") == torch


@pytest.mark.parametrize(
    ("text", "error"),
    [("pydantic<2", r"needs pydantic>=2.*Correct the file"), ("vision==2", r"depends on torch>=99.*add a line")],
)
def test_a_conflict_with_isles_or_its_torch_is_named(work, text, error):
    with pytest.raises(ConfigError, match=error):
        installed(work, text)


def test_an_editable_project_runs_from_the_working_directory_until_its_metadata_changes(work):
    write_editable_project(work.source, "RATE = 1")
    first = installed(work, "-e .")
    (first / "untouched").touch()
    (work.source / "src/lab.py").write_text("RATE = 20")
    (work.source / "rows.csv").touch()
    assert installed(work, "-e .") == first
    work.update()
    assert printed(first, "import lab; print(lab.RATE, lab.__file__)") == f"20 {work.path}/src/lab.py"
    assert ((first / "untouched").exists(), (work.path / "built").exists(), work.own_files()) == (True, True, {})
    with (work.source / "pyproject.toml").open("a") as file:
        file.write("# edited\n")
    assert installed(work, "-e .") != first


def test_only_an_environment_in_use_stays(work):
    used = installed(work, "vision")
    (used.with_name("old") / "bin").mkdir(parents=True)
    remove_unused(used.parent)
    assert os.listdir(used.parent) == [used.name]
