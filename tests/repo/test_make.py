"""`make` installs only wheels, says what it will download, and stops at once where there are none."""

import importlib.util
import os
import platform
import re
import shutil
import subprocess
import sys
import sysconfig

import pytest

from isles.ops.hosts import bootstrap
from isles.ops.launcher.demo import DEMO_VARIABLE

LINUX = {"system": "Linux", "machine": "x86_64", "libc_ver": ("glibc", "2.28"), "python_implementation": "CPython"}
MAC = {"system": "Darwin", "machine": "arm64", "mac_ver": ("14.0",), "libc_ver": ("", "")}


@pytest.fixture
def nvidia_smi(tmp_path, monkeypatch):
    """Return a function that describes the GPUs. Until it is called, there are none."""

    def describe(driver, capabilities):
        cards = f"printf '%s\\n' {capabilities}" if capabilities else "exit 2"
        program.write_text(f'#!/bin/sh\ncase "$1" in *=driver_version) echo {driver};; *) {cards};; esac\n')

    (program := tmp_path / "nvidia-smi").touch(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    describe("", "")
    return describe


@pytest.fixture
def check(root, monkeypatch, capsys, nvidia_smi):
    """Run the check on a described machine without torch. Return its error or its notice."""
    monkeypatch.syspath_prepend(root / "scripts")
    from check_platform import main

    def run(python=(3, 15, 0), is_free_threaded=False, **answers):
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
        ({"python": (3, 14, 2)}, "CPython 3.14.2"),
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
    assert all(text in supported for text in ("CPython 3.15", "glibc 2.28", "macOS 14"))


@pytest.mark.parametrize(
    "machine", [{}, {"python": (3, 15, 1)}, {"machine": "aarch64"}, MAC, MAC | {"mac_ver": ("26",)}]
)
def test_the_first_installation_gives_its_size_and_on_linux_the_cpu_build(check, machine):
    notice = check(**machine)
    assert re.search(r"first installation downloads .* GB", notice)
    assert ("export TORCH_SOURCE=" in notice) == ("mac_ver" not in machine)


def test_a_chosen_build_of_torch_gets_no_advice(check, monkeypatch, nvidia_smi):
    nvidia_smi("535.183.01", "8.0")
    monkeypatch.setenv("TORCH_SOURCE", "wheels")
    assert "torch from wheels" in check()
    assert "CUDA" not in check()


@pytest.mark.parametrize(
    ("driver", "capabilities", "start"),
    [
        ("535.183.01", "8.0 9.0", "NVIDIA driver 535 is too old"),
        ("470.256.02", "", "NVIDIA driver 470 is too old"),
        ("576.88", "12.0", "NVIDIA driver 576 is too old"),
        ("580.65.06", "7.0", "A GPU of compute capability 7.0"),
        ("535.183.01", "7.0", "A GPU of compute capability 7.0"),  # a new driver would not help
        ("580.65.06", "7.5", "The first installation"),
        ("580.65.06", "6.1 12.0", "The first installation"),
    ],
)
def test_an_old_driver_or_card_is_named_and_offered_the_cpu(check, nvidia_smi, driver, capabilities, start):
    nvidia_smi(driver, capabilities)
    text = check().strip()
    assert text.startswith(start)
    assert text.endswith("export TORCH_SOURCE=https://download.pytorch.org/whl/cpu")


def test_arm_needs_a_newer_card(check, nvidia_smi, monkeypatch):
    nvidia_smi("580.65.06", "7.5")
    assert "Use one with 8.0 or more" in check(machine="aarch64")
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    with pytest.raises(bootstrap.StepError, match=r"Use one with 8\.0 or more"):
        bootstrap.check_gpus([])
    nvidia_smi("580.65.06", "8.0")
    assert check(machine="aarch64").strip().startswith("The first installation")


def test_the_guide_make_and_ssh_hosts_agree_on_what_the_pinned_torch_needs(check, root):
    from check_platform import CAPABILITY_MIN, DRIVER_MIN

    guide = (root / "docs/guides/gpus.md").read_text()
    pin = re.search(r"(?m)^torch==(\d+\.\d+)", (root / "constraints.txt").read_text())[1]
    assert f"For torch {pin} " in guide, "look up which builds this release has"
    assert f"| {DRIVER_MIN} or newer | Turing ({CAPABILITY_MIN})" in guide
    assert (DRIVER_MIN, CAPABILITY_MIN) == (bootstrap.DRIVER_MIN, bootstrap.CAPABILITY_MIN)
    assert re.search("AMD GPU.*docs/guides/gpus.md", check())


@pytest.fixture
def make(root, tmp_path, monkeypatch):
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(root / name, tmp_path)
    shutil.copytree(root / "scripts", tmp_path / "scripts")
    monkeypatch.delenv("MAKEFLAGS", raising=False)
    monkeypatch.delenv("TORCH_SOURCE", raising=False)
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
    assert before.index("check_platform.py announce") < before.index("scripts.install")
    assert "--only-binary :all:" in flags
    assert "--no-compile" in flags
    assert "--quiet" not in flags


def test_the_precompiled_modules_exist(root, monkeypatch):
    monkeypatch.syspath_prepend(root / "scripts")
    from precompile import GROUPS

    assert all(importlib.util.find_spec(name) for group in GROUPS for name in group.split(", "))


def test_a_workflow_installs_the_extras_of_make_setup(make, root):
    extras = re.compile(r"-e '\.\[(.*)\]'")
    [expected] = extras.findall(make("--dry-run", "setup").stdout)
    workflows = "".join(path.read_text() for path in root.glob(".github/workflows/*.yml"))
    assert set(extras.findall(workflows)) == {expected}


def test_the_demo_tells_the_launcher_that_it_is_one(make):
    assert f"{DEMO_VARIABLE}=1 .venv/bin/isles up" in make("--dry-run", "demo").stdout


@pytest.fixture
def install(make, tmp_path, nvidia_smi):
    """Run `make install` with a Python without ensurepip, whose installers only print. Return calls and errors."""
    (python := tmp_path / "my python").write_text(f"""#!/bin/sh
case "$*" in
  "-m pip"*mistyped*--no-index*) exit 1 ;;
  "-m pip"* | "-m scripts.install"*) [ -z "$NO_PIP" ] && echo "$*" ;;
  "-m venv --without-pip"*) mkdir -p .venv/bin && cp "$0" .venv/bin/python ;;
  "-m venv"*) exit 1 ;;
  *precompile.py*) ;;
  *) PYTHONPATH=.venv exec "{sys.executable}" -S "$@" ;;
esac
""")
    python.chmod(0o700)

    def run(*variables, target="install"):
        done = make(target, f"PYTHON={python}", *variables)
        assert bool(done.returncode) == bool(done.stderr)
        return re.findall(r"(?m)^-m (?:pip|scripts.install) (.*)", done.stdout), done.stderr

    return run


def test_a_python_without_ensurepip_needs_only_pip(install, tmp_path):
    assert f"python3.{sys.version_info.minor}-venv" in install("NO_PIP=1")[1]
    assert not (tmp_path / ".venv").exists()
    (pip, isles), errors = install()
    assert (pip, errors) == ("--python .venv/bin/python install pip", "")
    assert isles.startswith("-e ")


def test_an_old_driver_stops_make_before_the_download_and_its_advice_works(install, nvidia_smi):
    nvidia_smi("550.54.15", "8.0")
    calls, errors = install()
    assert calls == ["--python .venv/bin/python install pip"]
    calls, errors = install(re.search(r"export (TORCH_SOURCE=.*)", errors)[1])
    assert not errors
    assert calls[-2].endswith("/cpu --no-compile torch")
    assert calls[-1].startswith("-e ")


def test_a_larger_installation_serves_the_smaller_ones(install, tmp_path):
    assert install(target="install-test")[0][-1].endswith("-e .[test]")
    assert install() == ([], "")
    (tmp_path / ".venv/.installed-test").unlink()
    assert install(target="setup")[0][-1].endswith(",dev]")
    assert install(target="install-test") == ([], "")


def test_only_a_changed_source_that_has_torch_replaces_it(install, tmp_path):
    install()
    assert install("TORCH_SOURCE=my wheels")[0][-1].endswith("--find-links my wheels --force-reinstall torch")
    calls, errors = install("TORCH_SOURCE=mistyped")
    assert errors
    assert not calls
    assert install() == install("TORCH_SOURCE=my wheels") == ([], "")
    os.utime(tmp_path / ".venv/.installed-train", (1, 1))
    (torch, others), _ = install()
    assert torch.endswith("--find-links my wheels --no-compile torch")
    assert others.startswith("-e ")


@pytest.mark.parametrize(
    ("source", "is_kept"),
    [("https://example.com/cpu/", True), (".", True), ("https://example.com/cu132", False), ("scripts", False)],
)
def test_an_environment_without_a_recorded_source_keeps_the_right_build(install, tmp_path, source, is_kept):
    install()
    (tmp_path / ".venv/torch.egg-info").write_text("Name: torch\nVersion: 2.16.0+cpu\n")
    (tmp_path / "torch-2.16.0+cpu-py3-none-any.whl").touch()
    calls, errors = install(f"TORCH_SOURCE={source}")
    assert (not calls, errors) == (is_kept, "")
