"""Errors when a store folder cannot be locked."""

import errno
import fcntl
import os
from pathlib import Path

import pytest

from isles.brokers.store.local.lock import StoreLock
from isles.proto.errors import StoreError, StoreLockedError


def test_a_folder_that_cannot_be_locked_is_not_blamed_on_another_broker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(fcntl, "flock", refuse)
    with pytest.raises(
        StoreError, match=r"cannot be locked \(.*No locks available\): put it on a file system"
    ) as found:
        StoreLock(tmp_path)
    assert not isinstance(found.value, StoreLockedError)


def test_a_released_lock_can_be_taken_again(tmp_path: Path) -> None:
    held = StoreLock(tmp_path)
    with pytest.raises(StoreLockedError, match="another broker is using the store folder"):
        StoreLock(tmp_path)
    held.release()
    StoreLock(tmp_path).release()


def test_a_reader_that_is_testing_the_lock_does_not_fail_a_start(tmp_path: Path, monkeypatch) -> None:
    with (tmp_path / "lock").open("w") as probe:
        fcntl.flock(probe, fcntl.LOCK_SH)
        monkeypatch.setattr("time.sleep", lambda _: probe.close())
        StoreLock(tmp_path).release()
        assert probe.closed
