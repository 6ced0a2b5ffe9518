"""A trial's sandbox denies writes outside its folders, whichever library makes them. These tests need Landlock."""

import os
import re
import shutil
import sqlite3
import subprocess
from contextlib import closing
from functools import partial

import pytest
import torch
from safetensors.torch import save_file

from isles.ops.launcher.sandbox import Sandbox, denial_remedy
from isles.ops.processes import landlock
from isles.proto.errors import UsageError


def add_table(path):
    with closing(sqlite3.connect(path.with_suffix(".db"))) as database:
        database.execute("create table runs (id)")


def replace_by_new(path, scratch):
    (scratch / "new").touch()
    os.replace(scratch / "new", path)


def write_through(link, path, scratch):
    link(path, scratch / "link")
    (scratch / "link").write_text("")


WRITES = {
    "append": lambda path, _: path.open("a").close(),
    "torch": lambda path, _: torch._C.PyTorchFileWriter(str(path)).write_end_of_file(),  # as its saves do
    "safetensors": lambda path, _: save_file({"weight": torch.ones(1)}, path),
    "sqlite": lambda path, _: add_table(path),
    "truncate": lambda path, _: os.truncate(path, 0),
    "truncate while reading": lambda path, _: os.close(os.open(path, os.O_RDONLY | os.O_TRUNC)),
    "remove": lambda path, _: shutil.rmtree(path.parent),
    "move": lambda path, scratch: path.rename(scratch / "moved"),
    "replace": replace_by_new,
    "symbolic link": partial(write_through, os.symlink),
    "hard link": partial(write_through, os.link),
}


@pytest.fixture
def sandbox(tmp_path, monkeypatch):
    for name in ("scratch", "project", "home/.cache/mine"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    with closing(Sandbox(tmp_path / "scratch", [])) as one:
        yield one


@pytest.mark.parametrize("version_max", [1, 2, 100])
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_no_library_can_change_a_file_under_any_version_of_landlock(sandbox, tmp_path, monkeypatch, write, version_max):
    version = min(landlock._version(), version_max)
    monkeypatch.setattr(landlock, "_version", lambda: version)
    (model := tmp_path / "home/.cache/mine/model.pt").write_text("trained")
    with pytest.raises(check=lambda error: denial_remedy([str(error)], []) != ""):
        sandbox.call(partial(write, model, sandbox.scratch), {})
    assert model.read_text() == "trained"
    write(model, tmp_path / "project")  # the caller is not limited


def test_a_started_program_can_write_to_the_caches_and_devices_and_nowhere_else(sandbox, tmp_path):
    places = ["$TMPDIR/a", "$TRITON_CACHE_DIR/a", "$HOME/.cache/huggingface/hub/a", "$HOME/.cache/torch/hub/a"]
    places += ["/dev/null", "/proc/self/comm", "$HOME/.cache/huggingface/token", "model.pt"]
    script = "; ".join(f'echo new >"{place}"; echo $?' for place in places)
    start = partial(subprocess.run, ["sh", "-c", script], env=os.environ | sandbox.variables, capture_output=True)
    assert [code == b"0" for code in sandbox.call(start, {}).stdout.split()] == [True] * 6 + [False] * 2


def test_a_project_in_a_cache_needs_consent(sandbox, tmp_path):
    with pytest.raises(UsageError, match="cannot protect a project in"):
        sandbox.call(list, {"HF_HUB_CACHE": str(tmp_path)})


def test_a_view_in_shared_memory_needs_no_consent(sandbox, monkeypatch):
    monkeypatch.setattr("isles.ops.launcher.sandbox.SYSTEM_FOLDERS", [str(sandbox.scratch)])  # as TMPDIR=/dev/shm
    monkeypatch.chdir(sandbox.scratch)
    assert sandbox.call(list, {}) == []


def test_the_remedy_for_a_move_that_early_landlock_forbids_works(sandbox, monkeypatch):
    monkeypatch.setattr(landlock, "_version", lambda: 1)
    (folder := sandbox.scratch / "partial").mkdir()
    move = partial(replace_by_new, sandbox.scratch / "kernel", folder)  # as Triton fills its cache
    with pytest.raises(OSError, match="cross-device") as caught:
        sandbox.call(move, {})
    assert re.match(r"Before Linux 5\.19.* add --allow-writes /\.", denial_remedy([str(caught.value)], []))
    assert not landlock.allows_moves()
    with closing(Sandbox(sandbox.scratch, ["/"])) as unprotected:
        unprotected.call(move, {})
