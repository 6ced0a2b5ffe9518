"""Keys on a disk that ignores chmod."""

import errno
import os
import shutil

import pytest

from isles.ops.admin.key_dir import KeyFolder
from isles.ops.cli.main import run as isles
from isles.ops.launcher.keys import make_run_keys
from isles.proto.auth import secret_files
from isles.proto.auth.key_files import KeyWatch, read_broker_key, read_client_key, read_invite
from isles.proto.auth.secret_files import locate_secret, remove_secret, write_secret
from isles.proto.errors import ConfigError


@pytest.fixture(params=["ignores", "refuses"])
def volume(request, tmp_path, monkeypatch):
    """Return a folder whose files have mode 0666 whatever chmod is asked for."""
    folder, chmod = tmp_path / "volume", os.chmod

    def change(file, mode):
        is_inside = any(os.path.samestat(os.stat(file), path.lstat()) for path in (folder, *folder.rglob("*")))
        chmod(file, 0o666 if is_inside else mode)
        if is_inside and request.param == "refuses":
            raise OSError(errno.EPERM, "Operation not permitted")

    folder.mkdir()
    monkeypatch.setattr(os, "chmod", change)
    monkeypatch.setattr(os, "fchmod", change)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(secret_files, "LASTING_TEMPORARY_FOLDER", str(tmp_path / "var"))
    return folder


def secrets_in(folder):
    return [path for path in folder.rglob("*") if path.is_file() and b'secret = "' in path.read_bytes()]


def test_keys_and_invites_work_without_a_secret_on_the_disk(volume, tmp_path, capsys):
    keys, invite = volume / "keys", volume / "eu.invite"
    watch = KeyWatch(before := read_client_key(make_run_keys(keys)))
    assert (read_client_key(make_run_keys(keys)), watch.newer()) == (before, None)
    KeyFolder(keys).rotate("operator", 1)
    assert watch.newer().secret != before.secret
    assert isles(["invite", "--region=eu", f"--keys={keys}", "--broker=127.0.0.1:7700", f"--output={invite}"]) == 0
    assert read_invite(invite).region == "eu"
    assert f"wrote     {locate_secret(invite)} " in capsys.readouterr().out
    KeyFolder(keys).revoke("worker")
    assert secrets_in(volume) == []
    assert [path.stat().st_mode & 0o777 for path in secrets_in(tmp_path / "state")] == [0o600] * 5


def test_a_run_whose_private_folder_was_wiped_gets_new_keys(volume, tmp_path, capsys):
    operator = make_run_keys(volume)
    shutil.rmtree(tmp_path / "state")
    with pytest.raises(ConfigError, match=r"only points to .*, which is missing here"):
        read_client_key(operator)
    assert read_client_key(make_run_keys(volume)).broker == (read_broker_key(volume).public,)
    assert len(KeyFolder(volume).allowed().keys) == 4
    assert "Replace any invites" in capsys.readouterr().err


def test_a_home_on_the_same_disk_is_passed_over(volume, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(volume / "home"))
    write_secret(volume / "a.key", "x")
    assert locate_secret(volume / "a.key").is_relative_to(tmp_path / "var")


def test_a_moved_or_copied_pointer_keeps_its_secret(volume):
    write_secret(volume / "a.key", "first")
    (volume / "a.key").rename(volume / "moved.key")
    write_secret(volume / "a.key", "second")
    remove_secret(shutil.copyfile(volume / "a.key", volume / "copy.key"))
    assert [locate_secret(volume / name).read_text() for name in ("moved.key", "a.key")] == ["first", "second"]
