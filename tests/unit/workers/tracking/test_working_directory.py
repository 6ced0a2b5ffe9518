"""A script's writable view of its project."""

import stat

from isles.workers.tracking import working_directory
from isles.workers.tracking.working_directory import WorkingDirectory


def test_the_working_directory_follows_the_input_and_keeps_what_the_script_wrote(tmp_path, monkeypatch):
    monkeypatch.setattr(working_directory, "ENTRIES_MAX", 2)
    source = tmp_path / "input"
    for name in ("train.py", "old.py", "out/model.pt", "rows/1", "rows/2", "rows/3", ".git/HEAD"):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text("first")
    (source / "empty").mkdir()
    work = WorkingDirectory(source, tmp_path / "work", source).update()
    assert {path.name for path in work.iterdir() if path.is_symlink()} == {"rows", ".git"}
    for name in ("out/model.pt", "empty/log"):
        (work / name).write_text("trained")

    (source / "train.py").write_text("edited")
    (source / "old.py").unlink()
    assert WorkingDirectory(source, tmp_path / "work", source).update() == work
    texts = [(work / name).read_text() for name in ("train.py", "out/model.pt", "empty/log", "rows/3")]
    assert texts == ["edited", "trained", "trained", "first"]
    assert ((work / "old.py").exists(), (source / "out/model.pt").read_text()) == (False, "first")


def test_small_files_are_writable_copies_with_their_mode_and_large_ones_are_links(tmp_path, monkeypatch):
    monkeypatch.setattr(working_directory, "COPIED_BYTES_MAX", 10_000)
    (source := tmp_path / "input").mkdir()
    (source / "train.sh").touch(0o500)
    (source / "model.pt").write_bytes(bytes(10_000))
    work = WorkingDirectory(source, tmp_path / "work", source).update()
    assert (work / "train.sh").lstat().st_mode == stat.S_IFREG | 0o700
    assert (work / "model.pt").readlink() == source / "model.pt"
