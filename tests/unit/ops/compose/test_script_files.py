"""How the files that a script writes reach the result folder."""

import errno
import os
import shutil
import stat

import pytest

from isles.ops.compose import script_files
from isles.ops.compose.script_files import ScriptFiles
from isles.ops.follow.result_folder import RUN_MARK, ResultFolder, RunMark
from isles.proto.errors import UsageError
from isles.workers.learner.privacy.ledger import LedgerContent
from isles.workers.tracking.working_directory import PROJECT_JOURNAL, WorkingDirectory

LOW, HIGH = RunMark(store="1", name="low"), RunMark(store="2", name="high")


@pytest.fixture
def files(tmp_path):
    for name in ("input/train.py", "input/out/best.pt"):
        write(tmp_path / name, "project")
    (tmp_path / "results").mkdir()
    source = tmp_path / "input"
    return ScriptFiles(WorkingDirectory(source, tmp_path / "work", source), tmp_path / "results")


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def run(files, mark, texts):
    with files.running(mark):
        work = files.work.update()
        for name, text in texts.items():
            write(work / name, text)
    return work


def texts(folder):
    found = (path for path in folder.rglob("*") if path.is_file() and path.name != RUN_MARK)
    return {str(path.relative_to(folder)): path.read_text() for path in found}


def test_only_what_the_script_wrote_arrives_and_others_can_read_it(files):
    written = {"out/best.pt": "trained", "logs/a/loss.csv": "1"}
    work = run(files, LOW, {**written, "saved/us-0/worker.lock": "", "saved/us-0/identity.json": "secret"})
    (work / ".isles-1.lock").touch()
    (work / "out/best.pt").chmod(0o600)
    (work / "last.pt").symlink_to(work / "out/best.pt")
    (work / "elsewhere").symlink_to("/usr")
    assert texts(folder := files.copy()) == {**written, "last.pt": "trained"}
    assert (folder, os.readlink(folder / "last.pt")) == (files.results / "files", "out/best.pt")
    assert (folder / "out/best.pt").stat().st_mode == (folder / RUN_MARK).stat().st_mode
    assert (folder / RUN_MARK).stat().st_mode & stat.S_IRGRP


def test_a_file_arrives_once_it_is_quiet_and_goes_when_the_script_deletes_it(files):
    with files.running(LOW):
        work = files.work.update()
        for name in ("step-1/model.pt", "step-2/model.pt"):
            write(work / name, "weights")
        os.utime(work / "step-1/model.pt", (1, 1))
        assert list(texts(files.copy())) == ["step-1/model.pt"]
        shutil.rmtree(work / "step-1")
    write(files.results / "files/notes.txt", "the user's")
    assert sorted(os.listdir(files.copy())) == [RUN_MARK, "notes.txt", "step-2"]


@pytest.mark.parametrize("is_home", [True, False])
def test_the_next_run_starts_without_the_files_of_the_last_which_keeps_them_all(files, is_home):
    work = run(files, LOW, {"out/best.pt": "low", "logs/first": "low"})
    files.copy()
    write(work / "logs/late", "before a kill")
    if is_home:
        ResultFolder(files.results).set_results_aside(files.results / "runs/low")
    run(files, HIGH, {})
    assert (texts(work), (work / "logs").exists()) == ({"train.py": "project", "out/best.pt": "project"}, False)
    run(files, HIGH, {"logs/first": "high"})
    assert texts(files.copy()) == {"logs/first": "high"}
    kept = {"out/best.pt": "low", "logs/first": "low", "logs/late": "before a kill"}
    assert texts(files.results / "runs/low/files") == kept


def test_a_late_follower_leaves_the_present_run_its_files(files):
    run(files, LOW, {"a": "1"})
    folder = ResultFolder(files.results)
    assert folder.set_results_aside(store=LOW.store) is None
    assert os.listdir(folder.set_results_aside(store=HIGH.store)) == ["files"]


def test_privacy_ledgers_outlast_the_run(files):
    ledger = LedgerContent(id="0" * 32, history=[(1.0, 0.1, 5)]).model_dump_json()
    work = run(files, LOW, {"spent.json": ledger, "saved/privacy-us.note.json": "{}", "other.json": "{}"})
    run(files, HIGH, {})
    assert {name for name in texts(work) if name.endswith(".json")} == {"spent.json", "saved/privacy-us.note.json"}


def test_nothing_is_removed_while_the_result_folder_is_full(files, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    work = run(files, LOW, {"model.pt": "low"})
    with monkeypatch.context() as patch:
        patch.setattr(script_files.shutil, "copyfile", fail)
        with pytest.raises(UsageError, match=r"cannot be copied to RESULT_DIR.*No space"):
            run(files, HIGH, {})
    assert (work / "model.pt").exists()
    run(files, HIGH, {})
    assert texts(files.results / "runs/low/files") == {"model.pt": "low"}


def test_a_run_of_0_13_keeps_its_files(files):
    write(files.work.path / "model.pt", "earlier")
    assert (run(files, LOW, {}) / "model.pt").exists()
    assert texts(files.copy()) == {"model.pt": "earlier"}


def test_the_project_in_a_working_directory_of_0_13_is_no_result(files):
    write(files.work.update() / "out/best.pt", "trained")
    (files.work.parent / PROJECT_JOURNAL).unlink()
    run(files, LOW, {})
    assert texts(files.copy()) == {"out/best.pt": "trained"}


def test_a_result_outlasts_a_file_of_its_name_in_the_project(files):
    written = {"out/best.pt": "trained", "model.pt": "trained"}
    run(files, LOW, written)
    files.copy()
    (files.work.source / "out/best.pt").unlink()
    write(files.work.source / "model.pt", "from a trial on the host")
    assert (run(files, LOW, {}) / "out/best.pt").read_text() == "trained"
    assert texts(files.copy()) == written
    (files.work.source / "model.pt").unlink()
    assert not (run(files, LOW, {}) / "model.pt").exists()
    assert texts(files.copy()) == written


def test_the_locks_of_isles_are_no_results(files):
    run(files, LOW, {".isles-1.lock": ""})
    assert files.copy() is None
