"""Files and folders that are put in place in one step, whenever their writer is killed."""

import itertools
import os
import signal
import subprocess
import sys

import pytest

from isles.proto.runtime import staging
from isles.proto.runtime.staging import clean_staging, staged_file, staged_folder
from support.wait import WAIT_SECONDS

OWN = {".git/HEAD": "main", "notes.txt": "mine"}
EARLIER = {"weights-1": "old", "weights-2": "old", "config": "old", **OWN}
LATER = {"weights": "new", "config": "new", **OWN}
KILLED_AT_EVERY_STEP = """
import itertools, os, signal, sys
from pathlib import Path
from isles.proto.runtime import staging

open(os.devnull, "w").close()  # a first write imports modules, whose reads are no steps
for last, folder in enumerate(map(Path, sys.argv[1:])):
    if not os.fork():
        steps = itertools.count()
        def count(event, _):
            if event.startswith(("os.", "open", "shutil.", "subprocess.")) and next(steps) == last:
                signal.raise_signal(signal.SIGKILL)
        sys.addaudithook(count)
        with staging.staged_folder(folder, ["weights-1", "weights-2", "config"]) as new:
            (new / "weights").write_text("new")
            (new / "config").write_text("new")
        os._exit(0)
    print(code := os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
    if not code:
        break
"""


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def content(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def save(folder):
    with staged_folder(folder, ["weights-1", "weights-2", "config"]) as new:
        write(new, {"weights": "new", "config": "new"})


def test_a_kill_at_any_step_leaves_one_whole_model_and_no_debris(tmp_path, monkeypatch):
    folders = [write(tmp_path / str(number) / "model", EARLIER) for number in range(90)]
    command = [sys.executable, "-c", KILLED_AT_EVERY_STEP, *folders]
    codes = subprocess.run(command, capture_output=True, check=True, timeout=WAIT_SECONDS).stdout.split()
    assert [code for code, _ in itertools.groupby(map(int, codes))] == [-signal.SIGKILL, 0]
    assert all(content(folder) in (EARLIER, LATER) for folder in folders)
    monkeypatch.setattr(staging, "SETUP_SECONDS", -1)
    for folder in folders:
        clean_staging(folder.parent)
        assert list(folder.parent.iterdir()) == [folder]
        assert content(folder) in (EARLIER, LATER)


def test_a_folder_that_was_moved_aside_when_the_machine_died_is_put_back(tmp_path):
    write(tmp_path / f"{staging.PREFIX}1/old/model", EARLIER)
    write(tmp_path / f"{staging.PREFIX}1/new", LATER)
    clean_staging(tmp_path)
    assert content(tmp_path) == {f"model/{name}": text for name, text in EARLIER.items()}


def test_a_writer_that_lives_keeps_its_staging_folder(tmp_path):
    with staged_folder(tmp_path / "first", []) as new:
        write(new, {"weights": "first"})
        save(tmp_path / "second")
    assert content(tmp_path / "first") == {"weights": "first"}


def test_a_link_and_the_working_directory_stay_what_they_are(tmp_path, monkeypatch):
    folder = write(tmp_path / "model", EARLIER)
    (tmp_path / "link").symlink_to(folder)
    save(tmp_path / "link")
    assert ((tmp_path / "link").is_symlink(), content(folder)) == (True, LATER)
    monkeypatch.chdir(write(folder, EARLIER))
    inode = folder.stat().st_ino
    save(folder)
    assert (folder.stat().st_ino, content(folder)) == (inode, LATER)


def test_a_disk_without_hard_links_keeps_the_users_files(tmp_path, monkeypatch):
    def refuse(*_arguments, **_options):
        raise PermissionError

    monkeypatch.setattr(os, "link", refuse)
    save(write(tmp_path / "model", EARLIER))
    assert content(tmp_path) == {f"model/{name}": text for name, text in LATER.items()}


def test_a_special_file_is_not_replaced(tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with pytest.raises(OSError, match="not a regular file"), staged_file(pipe):
        pass
    assert pipe.is_fifo()


def test_concurrent_writers_use_separate_temporaries(tmp_path):
    path, other = tmp_path / "model", tmp_path / "model.tmp"
    other.write_text("of somebody")
    with staged_file(path) as first:
        first.write_text("one")
        with staged_file(path) as second:
            second.write_text("two")
        assert path.read_text() == "two"
    assert path.read_text() == "one"
    assert other.read_text() == "of somebody"
    assert sorted(tmp_path.iterdir()) == [path, other]
