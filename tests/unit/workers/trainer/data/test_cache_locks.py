"""The data cache on a file system without locks."""

import errno
import fcntl

from isles.workers.trainer.data.storage import cache


def test_concurrent_builds_without_locks_keep_the_first_complete_entry(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    def build_fast(folder):
        (folder / "data").write_text("fast")
        return {"size": 4}

    def build_slow(folder):
        (folder / "data").write_text("slow")
        cache.cached("key", build_fast)
        return {"size": 4}

    monkeypatch.setattr(fcntl, "flock", refuse)
    monkeypatch.setattr(cache, "cache_root", lambda: tmp_path)
    folder, metadata = cache.cached("key", build_slow)
    assert (folder / "data").read_text() == "fast"
    assert metadata == {"size": 4}
    assert not list(tmp_path.glob("*.partial"))
