"""A process keeps what another one of its run has written."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from isles.workers.tracking import file_keeper, replaced_files
from isles.workers.tracking.file_keeper import FileKeeper
from isles.workers.tracking.file_records import RECORDS_FOLDER
from isles.workers.tracking.replaced_files import REPLACED_FOLDER
from support.wait import WAIT_SECONDS


@pytest.fixture(autouse=True)
def notices(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return []


@pytest.fixture
def become(notices):
    """Make this process the one with a name, and let it join a run unless that is empty."""
    keepers, log = {}, SimpleNamespace(warning=lambda _, text: notices.append(text))

    def become(name, run="store"):
        keeper = FileKeeper.current = keepers.setdefault(name, FileKeeper())
        if run and not keeper.run:
            keeper.join(run, log)
        return keeper

    return become


def truncate(name, content):
    Path(name).write_bytes(content)


def rename(name, content):
    Path("partial").write_bytes(content)
    os.replace("partial", name)


def append(name, content):
    with open(name, "ab") as file:
        file.write(content)


@pytest.fixture
def write_as(become):
    def write_as(process, content, name="log.txt", way=truncate, run="store"):
        keeper = become(process, run)
        way(name, content)
        keeper.settle()

    return write_as


def kept():
    return {path.read_bytes() for path in Path(REPLACED_FOLDER).glob("*/*")}


@pytest.mark.parametrize("name", ["log.txt", "../elsewhere.txt", "x" * 255])
@pytest.mark.parametrize("way", [truncate, rename])
@pytest.mark.parametrize("first_way", [truncate, append])
def test_the_content_of_another_process_is_kept_and_named(write_as, notices, first_way, way, name):
    write_as("a", b"old", name, first_way)
    write_as("b", b"new", name, way)
    assert (Path(name).read_bytes(), kept()) == (b"new", {b"old"})
    (notice,) = notices
    assert name in notice
    assert str(Path(REPLACED_FOLDER, "store").resolve()) in notice


def test_each_restart_keeps_a_log_to_which_others_have_added(write_as):
    write_as("a", b"a ")
    write_as("b", b"b", way=append)
    write_as("a", b"again")
    write_as("restarted", b"")
    write_as("b", b"later", way=append)
    write_as("restarted twice", b"")
    assert kept() == {b"a b", b"again", b"later"}


@pytest.mark.parametrize("way", [truncate, rename])
def test_no_folder_appears_if_nothing_of_the_run_is_lost(write_as, notices, way):
    truncate("log.txt", b"the user's")
    write_as("earlier", b"of another run", way=way, run="other")
    for process, content in (("a", b"own"), ("a", b""), ("b", b"equal"), ("c", b"equal"), ("d", b"equal and more")):
        write_as(process, content, way=way)
    assert (set(os.listdir()), notices) == ({"log.txt", RECORDS_FOLDER}, [])


@pytest.mark.parametrize(("run", "expected"), [("store", {b"old"}), ("other", set()), ("", set())])
def test_what_is_replaced_before_the_join_stays_kept_if_it_is_of_that_run(become, notices, run, expected):
    become("a", "")
    truncate("log.txt", b"old")
    assert os.listdir() == ["log.txt"], "it may train alone"
    become("a")
    restarted = become("restarted", "")
    truncate("log.txt", b"")
    assert kept() == {b"old"}
    become("restarted", run) if run else restarted.train_alone()
    assert (kept(), os.path.exists(REPLACED_FOLDER), len(notices)) == (expected, bool(expected), len(expected))


@pytest.mark.cold_start
def test_files_are_kept_from_the_import_on():
    for content in ("old", "new"):
        done = subprocess.run(
            [sys.executable, "-c", f"import isles, pathlib; pathlib.Path('log.txt').write_text({content!r})"],
            env=os.environ | {"ISLES_WORKER__BROKER": "never contacted"},
            capture_output=True,
            text=True,
            check=True,
            timeout=WAIT_SECONDS,
        )
    assert kept() == {b"old"}
    assert REPLACED_FOLDER in done.stderr


def test_workers_that_hold_a_log_open_do_not_overwrite_each_other(become):
    first = become("a")
    with open("log.txt", "w", buffering=1) as of_a, open("archive", "wb", buffering=0) as archive:
        first.settle()
        second = become("b")
        with open("log.txt", "w", buffering=1) as of_b:
            second.settle()
            for line, file in enumerate([of_a, of_b, of_a]):
                print(line, file=file)
        archive.write(b"12")
        archive.seek(0)
        archive.write(b"3")
    assert (Path("log.txt").read_text(), Path("archive").read_bytes()) == ("0\n1\n2\n", b"32")


@pytest.mark.parametrize("is_large", [False, True])
def test_only_a_large_file_is_moved_and_not_copied(write_as, monkeypatch, is_large):
    monkeypatch.setattr(file_keeper, "COPIED_BYTES_MAX", 3)
    write_as("a", old := b"1234" if is_large else b"123")
    with open("log.txt") as held:
        write_as("b", b"new")
        assert (kept(), held.read()) == ({old}, "1234" if is_large else "new")


def test_caches_are_left_alone(write_as):
    os.mkdir(".cache")
    for process in "ab":
        write_as(process, process.encode(), ".cache/entry")
    assert os.listdir() == [".cache"]


def test_many_workers_and_names_push_neither_the_best_model_nor_a_log_out(write_as, monkeypatch):
    monkeypatch.setattr(replaced_files, "OTHER_FILES_MAX", 5)
    write_as("first", b"log")
    write_as("w1", b"")
    for content in (b"\0early", b"\0best"):
        write_as("first", content, "best.pt")
    for number in range(10):
        for name in ("best.pt", "last.pt", "last.pt"):
            write_as(f"w{number}", b"\0%d" % number, name)
        for process in "ab":
            write_as(process, b"\0" + process.encode(), f"epoch-{number}.pt")
    assert kept() > {b"\0best", b"log"}
    assert len(list(Path(REPLACED_FOLDER).glob("*/*"))) == 6


def test_on_a_full_disk_text_stays_longest_and_the_write_succeeds(write_as, monkeypatch):
    for process in "ab":
        write_as(process, b"\0" + process.encode() * 50, "best.pt")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=500))
    for process in "ab":
        write_as(process, process.encode() * 50)
        write_as(process, process.encode() * 500, "large.txt")
    assert (kept(), Path("large.txt").read_bytes()) == ({b"a" * 50}, b"b" * 500)
