"""Each run sees exactly its own files on a host."""

import json
import os
from pathlib import Path

import pytest

from isles.ops.hosts import bootstrap, ssh
from isles.ops.hosts.provision import describe_tree, find_missing, send_files
from isles.ops.hosts.uploads import find_uploads, remote_name, shared_tree


@pytest.fixture
def project(tmp_path, monkeypatch):
    (tmp_path / "prøject/lab").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "prøject")
    for name in ("train.py", "lab/settings.py"):
        (tmp_path / "prøject" / name).write_text("old")
    return tmp_path / "prøject"


@pytest.fixture
def copy(fake_host, project):
    """Fill a run's tree, and return its working directory and the names of the files that were sent."""
    connection = fake_host.open()

    def copy(run, *names, is_writable=True, is_confined=False):
        uploads = find_uploads([str(project / name) for name in names])
        tree = describe_tree(f"runs/{run}/tree", uploads, uploads, is_writable=is_writable, is_confined=is_confined)
        missing = find_missing(connection, uploads, [], lambda _: None, [tree])
        send_files(connection, missing, lambda _: None)
        return fake_host.root / tree["name"] / remote_name(str(project)), [file.content.name for file, _ in missing]

    return copy


def texts(folder):
    return {str(path.relative_to(folder)): path.is_file() and path.read_text() for path in folder.rglob("*")}


def test_a_run_sees_only_what_it_names_and_leaves_other_runs_alone(copy, project):
    first, _ = copy("a", "train.py", "lab")
    before = texts(first)
    (project / "lab/settings.py").write_text("new")
    second, sent = copy("b", "train.py")
    assert (texts(second), sent) == ({"train.py": "old"}, [])
    (second / "train.py").write_text("edited by the script")
    assert copy("b", "train.py", "lab")[1] == ["settings.py"]
    assert texts(second) == {"train.py": "edited by the script", "lab": False, "lab/settings.py": "new"}
    assert texts(first) == before

    (first / "result").write_text("kept")
    (first / "lab/__pycache__").mkdir()
    copy("a", "train.py")
    assert texts(first) == {"train.py": "old", "result": "kept"}


def test_a_linked_file_that_was_overwritten_is_restored(copy):
    first, second = (copy(run, "train.py", is_writable=False)[0] / "train.py" for run in "ab")
    assert first.samefile(second)
    first.write_text("bad")
    os.utime(first, (1, 1))
    assert copy("b", "train.py", is_writable=False)[1] == ["train.py"]
    assert second.read_text() == "old"


@pytest.fixture
def large(monkeypatch, tmp_path):
    """Have the host count every file as large. Request it before `copy`."""
    program = Path(bootstrap.__file__).read_bytes().replace(b"OWN_COPY_BYTES = 128 << 20", b"OWN_COPY_BYTES = 0")
    (tmp_path / "bootstrap.py").write_bytes(program)
    monkeypatch.setattr(ssh, "files", lambda _package: tmp_path)


def test_a_run_that_overwrites_a_large_file_changes_it_for_no_other_run(large, copy):
    built_in = copy("built-in", "train.py", is_writable=False)[0] / "train.py"
    (first, sent), (peer, _), (second, _) = (copy(run, "train.py") for run in ("a/us", "a/eu", "b/us"))
    later = copy("later", "train.py", is_writable=False)[0] / "train.py"
    assert (first / "train.py").samefile(peer / "train.py"), "the workers of a run need only one copy"
    assert sent == []
    (first / "train.py").write_text("trained by a")
    (second / "train.py").write_text("trained by b")
    for run in ("a/us", "b/us"):
        copy(run, "train.py")
    files = (first / "train.py", second / "train.py", built_in, later, copy("c/us", "train.py")[0] / "train.py")
    assert [file.read_text() for file in files] == ["trained by a", "trained by b", "old", "old", "old"]


def test_the_large_files_of_an_ended_run_go_to_the_next_without_a_copy(large, copy, fake_host):
    first, _ = copy("a", "train.py", "lab")
    inode = (first / "train.py").stat().st_ino
    (first / "lab/settings.py").write_text("trained")
    os.utime(first / "lab/settings.py", (1, 1))
    bootstrap.Tree(fake_host.root, "runs/a/tree").release()
    second, _ = copy("b", "train.py", "lab")
    assert ((second / "train.py").stat().st_ino, (second / "lab/settings.py").read_text()) == (inode, "old")
    assert texts(copy("a", "train.py", "lab")[0]) == {"train.py": "old", "lab": False, "lab/settings.py": "trained"}


def test_runs_of_0_14_0_no_longer_share_a_file_when_they_resume(large, copy):
    first, second = (copy(run, "train.py", is_writable=False)[0] / "train.py" for run in "ab")  # as it linked them
    copy("a", "train.py")
    first.write_text("trained")
    assert second.read_text() == "old"


def test_a_trial_has_no_hard_link_through_which_its_sandbox_would_let_it_write(large, copy, fake_host):
    file = copy("trial", "train.py", is_confined=True)[0] / "train.py"
    assert (file.read_text(), file.resolve().is_relative_to(fake_host.root / "files")) == ("old", True)


def test_a_run_of_0_3_0_keeps_its_outputs_and_is_sent_nothing_again(copy, project, fake_host):
    old = fake_host.root / remote_name(str(project))
    (old / "lab").mkdir(parents=True)
    for name in ("train.py", "lab/settings.py", "last.pt"):
        (old / name).write_text("old")
    journal = (json.dumps([upload.name, upload.stamp]) + "\n" for upload in find_uploads([str(project)]))
    (fake_host.root / "files.jsonl").write_text("".join(journal))
    (fake_host.root / "runs/old").mkdir(parents=True)
    (fake_host.root / "runs/old/spool").touch()
    resumed, sent = copy("old", "train.py")
    assert (texts(resumed), sent) == ({"train.py": "old", "last.pt": "old"}, [])
    assert texts(copy("new", "train.py")[0]) == {"train.py": "old"}


def test_files_are_copied_on_a_disk_without_links(tmp_path, monkeypatch):
    def refuse(*_, **__):
        raise PermissionError

    monkeypatch.setattr(os, "link", refuse)
    (tmp_path / "data").write_text("x")
    bootstrap.Tree(tmp_path, "tree").fill([["data", 1, "stamp", 0o600]], is_writable=False)
    assert (tmp_path / "tree/data").read_text() == "x"


def test_runs_share_a_tree_only_if_their_files_are_the_same(project):
    names = [shared_tree(find_uploads([str(path)])) for path in (project, project, project / "lab")]
    (project / "train.py").write_text("longer")
    assert names[0] == names[1] not in (names[2], shared_tree(find_uploads([str(project)])))
