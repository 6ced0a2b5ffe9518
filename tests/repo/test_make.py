"""`make` installs only wheels, says what it will download, and stops at once where there are none."""

import importlib.util
import platform
import re
import shutil
import subprocess
import sys
import sysconfig

import pytest

LINUX = {"system": "Linux", "machine": "x86_64", "libc_ver": ("glibc", "2.28"), "python_implementation": "CPython"}
MAC = {"system": "Darwin", "machine": "arm64", "mac_ver": ("14.0",), "libc_ver": ("", "")}


@pytest.fixture
def check(root, monkeypatch, capsys):
    """Run the check on a described machine without torch. Return its error or its notice."""
    monkeypatch.syspath_prepend(root / "scripts")
    from check_platform import main

    def run(python=(3, 11, 2), is_free_threaded=False, **answers):
        with monkeypatch.context() as patch:
            for name, answer in (LINUX | answers | {"python_version": ".".join(map(str, python))}).items():
                patch.setattr(platform, name, lambda answer=answer: answer)
            patch.setattr(sys, "version_info", python)
            patch.setattr(sys, "argv", ["", "announce"])
            patch.setattr(sysconfig, "get_config_var", lambda _: is_free_threaded)
            patch.setattr(importlib.util, "find_spec", lambda _: None)
            try:
                main()
            except SystemExit as error:
                return error.code
        return capsys.readouterr().out

    monkeypatch.delenv("TORCH_SOURCE", raising=False)
    return run


@pytest.mark.parametrize(
    ("machine", "named"),
    [
        ({"python": (3, 10, 12)}, "CPython 3.10.12"),
        ({"python": (3, 16, 0)}, "CPython 3.16.0"),
        ({"python_implementation": "PyPy"}, "PyPy"),
        ({"is_free_threaded": True}, "free-threaded"),
        ({"libc_ver": ("glibc", "2.17")}, "glibc 2.17"),
        ({"libc_ver": ("", "")}, "Linux without glibc"),
        ({"libc_ver": ("musl", "1.2.5")}, "Linux without glibc"),
        ({"machine": "ppc64le"}, "ppc64le"),
        ({"system": "Windows", "libc_ver": ("", "")}, "Windows"),
        (MAC | {"machine": "x86_64"}, "macOS 14.0 on x86_64"),
        (MAC | {"mac_ver": ("13.6.1",)}, "macOS 13.6.1"),
    ],
)
def test_a_machine_without_wheels_is_named_beside_the_supported_ones(check, machine, named):
    failure, _, supported = check(**machine).partition("\n")
    assert named in failure
    assert all(text in supported for text in ("3.11 to 3.15", "glibc 2.28", "macOS 14"))


@pytest.mark.parametrize(
    "machine", [{}, {"python": (3, 15, 1)}, {"machine": "aarch64"}, MAC, MAC | {"mac_ver": ("26",)}]
)
def test_the_first_installation_gives_its_size_and_on_linux_the_cpu_build(check, machine):
    notice = check(**machine)
    assert re.search(r"first installation downloads .* GB", notice)
    assert ("export TORCH_SOURCE=" in notice) == ("mac_ver" not in machine)


def test_a_chosen_build_of_torch_gets_no_advice(check, monkeypatch):
    monkeypatch.setenv("TORCH_SOURCE", "wheels")
    assert "torch from wheels" in check()
    assert "CUDA" not in check()


@pytest.fixture
def make(root, tmp_path, monkeypatch):
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(root / name, tmp_path)
    shutil.copytree(root / "scripts", tmp_path / "scripts")
    monkeypatch.delenv("MAKEFLAGS", raising=False)
    return lambda *words: subprocess.run(["make", *words], cwd=tmp_path, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("target", ["demo", "test"])
def test_make_stops_before_it_creates_an_environment(make, tmp_path, target):
    program = "import runpy, sys; sys.version_info = (3, 16); runpy.run_path(sys.argv[1], run_name='__main__')"
    (python := tmp_path / "next python").write_text(f'#!/bin/sh\nexec "{sys.executable}" -c "{program}" "$@"\n')
    python.chmod(0o700)
    done = make(target, f"PYTHON={python}")
    assert done.returncode != 0
    assert "isles supports" in done.stderr
    assert not (tmp_path / ".venv").exists()


@pytest.mark.parametrize("target", ["demo", "test"])
def test_make_announces_the_installation_shows_its_progress_and_compiles_nothing(make, target):
    before, _, flags = make("--dry-run", target).stdout.partition("pip install")
    assert "check_platform.py announce" in before
    assert "--only-binary :all:" in flags
    assert "--quiet" not in flags


def test_a_workflow_installs_the_extras_of_make_setup(make, root):
    extras = re.compile(r"-e '\.\[(.*)\]'")
    [expected] = extras.findall(make("--dry-run", "setup").stdout)
    workflows = "".join(path.read_text() for path in root.glob(".github/workflows/*.yml"))
    assert set(extras.findall(workflows)) == {expected}
