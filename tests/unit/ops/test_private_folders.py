"""Whatever holds keys, rows or weights is closed to other users and to `git add -A`, also if it exists already."""

import os
import subprocess
from pathlib import Path

import pytest

from isles.brokers.relay.store import RelayFolder
from isles.brokers.store.places import read_store
from isles.brokers.store.store import Store
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.cli.main import run
from isles.ops.run_dir import RunFolder
from isles.workers.learner.checkpoint import check_folder
from isles.workers.learner.identity import lock_learner_id
from isles.workers.trainer.data.storage.cache import cache_root, cached

FOLDER = Path("isles")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    tmp_path.chmod(0o755)
    subprocess.run(["git", "init", "--quiet"], check=True)


def untracked():
    command = ["git", "-c", "core.excludesFile=", "ls-files", "--others", "--exclude-standard", "-z"]
    return set(subprocess.run(command, check=True, capture_output=True, text=True).stdout.split("\0")) - {""}


def start_run():
    with RunFolder(FOLDER) as folder:
        folder.write_state(folder.read_state())


USES = {
    "run": start_run,
    "store": lambda: Store.open(FOLDER).close(),
    "relay": lambda: RelayFolder.open(FOLDER).close(),
    "worker": lambda: lock_learner_id(FOLDER.name, Path(), host="").close(),
    "script": lambda: check_folder(FOLDER),
    "cache": lambda: cached("rows", lambda _: {"num_rows": 1}),
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_a_new_folder_and_that_of_an_earlier_release_are_private(use):
    for _ in range(2):
        use()
        (FOLDER / "rows").touch()
        assert (FOLDER.stat().st_mode & 0o777, untracked()) == (0o700, set())
        FOLDER.chmod(0o755)
        (FOLDER / ".gitignore").unlink()


def test_reading_a_store_leaves_it_open():
    Store.open(FOLDER).close()
    FOLDER.chmod(0o755)
    (FOLDER / ".gitignore").unlink()
    with read_store(FOLDER):
        assert (FOLDER.stat().st_mode & 0o777, (FOLDER / ".gitignore").exists()) == (0o755, False)


@pytest.mark.parametrize(("keys", "invite"), [("keys", "eu.invite"), (".", "#eu [1]*.txt ")])
def test_git_sees_no_key_and_no_invite_but_the_users_files(keys, invite):
    Path(".gitignore").write_text("notes.txt")
    for name in ("notes.txt", "train.py"):
        Path(name).touch()
    KeyFolder(Path(keys)).add("outer", "outer", 0)
    assert run(["invite", "--region=eu", "--broker=a.test:7700", f"--keys={keys}", f"--output={invite}"]) == 0
    assert {Path(name).name for name in untracked()} == {".gitignore", "allowed.toml", "train.py"}


def test_the_users_project_is_neither_closed_nor_hidden():
    for name in ("config.toml", "checkpoint_notes.py", "checkpoint-5-ab.safetensors"):
        Path(name).touch()
    check_folder(Path())
    with RunFolder(Path()):
        assert Path().stat().st_mode & 0o777 == 0o755
        assert untracked() == {".gitignore", "config.toml", "checkpoint_notes.py", "lock"}


def test_users_who_share_hf_home_have_their_own_caches(monkeypatch):
    first, _ = USES["cache"]()
    monkeypatch.setattr(os, "geteuid", lambda: 4711)
    assert (first.parent.name, cache_root().name) == ("isles", "isles-4711")
