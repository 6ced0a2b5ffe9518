"""`isles up --after` loses no key, and undoes no revocation."""

import shutil

import pytest

from isles.brokers.core.ledger import STORE_NAME
from isles.brokers.store.places import lock_store
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.launcher.keys import make_run_keys, unused_keys
from isles.ops.launcher.next_run import EarlierRun
from isles.ops.run_dir import RunFolder
from isles.proto.errors import UsageError


@pytest.fixture
def folders(tmp_path):
    made = [RunFolder(tmp_path / name) for name in "abc"]
    KeyFolder(made[0].keys).add("eu", "worker", 0)
    begin(made[0])
    return made


def begin(folder):
    with lock_store(folder.store) as store:
        store.index.put_value(STORE_NAME, folder.path.name.encode() * 16)
    folder.config.touch()


def hand_over(old, new):
    with new:
        EarlierRun.read(old, new).hand_over(new)


def names(keys):
    return {key.name for key in KeyFolder(keys).allowed()}


def test_a_run_has_one_successor_while_that_exists(folders):
    a, b, c = folders
    hand_over(a, b)
    begin(b)
    assert EarlierRun.read(a, b) is None
    with pytest.raises(UsageError, match=r"already followed .* Use --after .*/b\b"):
        hand_over(a, c)
    shutil.rmtree(b.path)
    assert EarlierRun.read(a, c) is not None
    begin(b)  # an unrelated run
    hand_over(a, c)
    assert names(c.keys) == {"eu"}


def test_other_keys_are_set_aside_only_once_the_copy_is_whole(folders, capsys):
    a, b, _ = folders
    KeyFolder(b.keys).add("own", "worker", 0)
    (a.keys / "broken.key").symlink_to("missing")
    with pytest.raises(UsageError, match="Cannot copy"):
        hand_over(a, b)
    assert names(b.keys) == {"own"}
    (a.keys / "broken.key").unlink()
    for _ in range(2):
        hand_over(a, b)
    assert (names(b.keys), names(b.path / "earlier-keys/1")) == ({"eu"}, {"own"})
    assert capsys.readouterr().err.count("earlier-keys") == 1


def test_a_repeated_copy_keeps_the_invites_and_revocations_of_both_folders(folders):
    a, b, _ = folders
    KeyFolder(a.keys).issue("us", "worker", 0)
    hand_over(a, b)
    for folder, revoked, invited in [(a, "us", "asia"), (b, "eu", "africa")]:
        KeyFolder(folder.keys).revoke(revoked)
        KeyFolder(folder.keys).issue(invited, "worker", 0)
    hand_over(a, b)
    assert names(b.keys) == {"asia", "africa"}


def test_the_next_run_expects_no_site_for_a_local_worker_of_the_last(folders):
    a, b, _ = folders
    a.config.write_text('[up]\nworkers = "us=2"\n')
    make_run_keys(a.keys, ["us-0", "us-1"])
    KeyFolder(a.keys).issue("clinic", "worker", 0)
    for _ in range(2):
        hand_over(a, b)
    make_run_keys(b.keys, ["us"])
    workers = {key.name for key in KeyFolder(b.keys).allowed() if key.role == "worker"}
    assert workers.difference(unused_keys(b.keys, {"us"})) == {"us", "clinic"}
    assert names(a.keys) >= {"us-0", "us-1"}
