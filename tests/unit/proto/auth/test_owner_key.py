"""The key of a user's processes that were given none."""

import stat
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

from isles.proto.auth import owner_key as module
from isles.proto.auth.owner_key import owner_key


def test_processes_that_start_together_get_the_same_private_key(state_home, monkeypatch):
    barrier, generate = Barrier(2), module.generate_pair
    monkeypatch.setattr(module, "generate_pair", lambda: (barrier.wait(), generate())[1])
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(lambda _: owner_key(), range(2))
    [path] = (state_home / "isles/keys").iterdir()
    assert first.secret == second.secret == owner_key().secret
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_full_disk_does_not_change_the_key(monkeypatch):
    def fail(_folder):
        raise OSError(28, "No space left on device")

    key = owner_key()
    monkeypatch.setattr("isles.proto.auth.secret_files.keeps_secrets", fail)
    assert owner_key().secret == key.secret
