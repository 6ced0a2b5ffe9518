"""Atomic file writes."""

import errno
import os
import stat
from pathlib import Path

import pytest

from isles.proto.runtime.atomic_files import atomic_write, replacing


def test_a_write_replaces_the_file_and_a_leftover_temporary(tmp_path: Path) -> None:
    path = tmp_path / "state.json"
    atomic_write(path, "one")
    path.with_name("state.json.tmp").write_text("half of")
    atomic_write(path, b"two")
    assert path.read_text() == "two"
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("mode", [0o600, 0o644])
def test_the_mode_does_not_depend_on_the_umask(tmp_path: Path, mode: int) -> None:
    before = os.umask(0o077)
    try:
        atomic_write(tmp_path / "key", "secret", mode=mode)
    finally:
        os.umask(before)
    assert (tmp_path / "key").stat().st_mode & 0o777 == mode


def test_an_exception_leaves_the_file_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "state.json"
    atomic_write(path, "one")
    with pytest.raises(KeyboardInterrupt), replacing(path) as partial:
        _interrupt(partial)
    assert path.read_text() == "one"
    assert list(tmp_path.iterdir()) == [path]


def test_a_write_error_keeps_the_file(tmp_path: Path) -> None:
    path = tmp_path / "state.json"
    atomic_write(path, "one")
    path.with_name("state.json.tmp").mkdir()
    with pytest.raises(OSError):
        atomic_write(path, "two")
    assert path.read_text() == "one"


def test_a_write_succeeds_without_folder_fsync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    durable = []

    def sync(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        durable.append(os.fstat(descriptor).st_ino)

    monkeypatch.setattr(os, "fsync", sync)
    atomic_write(tmp_path / "model", "one")
    assert (tmp_path / "model").read_text() == "one"
    assert durable == [(tmp_path / "model").stat().st_ino]


def _interrupt(partial: Path) -> None:
    partial.write_text("half of")
    raise KeyboardInterrupt
