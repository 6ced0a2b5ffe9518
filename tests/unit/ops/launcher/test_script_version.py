"""A finished run is not the answer to an edited project, and is the answer to any other."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from isles.ops.launcher.script_version import VERSION_FILE, check_unchanged, hinted_command, recording_script
from isles.ops.run_dir import RunFolder
from isles.proto.errors import ConfigError
from isles.workers.tracking.edits import script_digests
from isles.workers.tracking.observer import FOLDER_FILES_MAX
from isles.workers.tracking.used_files import file_digest, journal_in, observing_variables, read_states
from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.cold_start

TRAIN = """
import importlib, os
open("conf/config.yaml").read()
importlib.import_module("mine." + "layers")
def main():
    open("state.json").read(), open(".env").read(), open("weights.pt").read(), open("native.txt").read()
    open("state.tmp", "w").write("{}"), os.replace("state.tmp", "state.json")
    os.spawnlp(os.P_WAIT, "sh", "sh", "-c", "echo >> native.txt; echo >> log.txt")
main() if __name__ == "__main__" else None
"""
FILES = {
    "src/mine/__init__.py": "",
    "src/mine/train.py": TRAIN,
    "src/mine/layers.py": "",
    "src/mine/plot.py": "",
    "conf/config.yaml": "rate: 1",
    "weights.pt": "\0",
    "env/bin/train": "from mine.train import main; main()",
    "run.sh": f'PYTHONPATH=src exec "{sys.executable}" -c "import isles, mine.train as one; one.main()"\n',
    **dict.fromkeys(("state.json", "native.txt", "log.txt", ".env", "run/logs/up.out"), ""),
}
COMMAND = [sys.executable, "-m", "mine.train", "--log", "log.txt", "--token", "secret"]
LAYOUTS = {
    "module": COMMAND,
    "file": [sys.executable, "src/mine/train.py"],
    "console script": [sys.executable, "env/bin/train"],
    "a shell script with its own PYTHONPATH": ["sh", "run.sh"],
}
FOLDER = RunFolder(Path("run"))


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    write(FILES)


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def finish(command, during=None, python_path="src"):
    """Run the command as a launcher does, and return what it prints."""
    variables = os.environ | observing_variables(journal_in(FOLDER.logs), {"PYTHONPATH": python_path})
    with recording_script(command, FOLDER):
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)
        write(during or {})
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def assert_refused(command, name):
    before = Path(name).read_text()
    check_unchanged(command, FOLDER)
    write({name: before + "# edited"})
    with pytest.raises(ConfigError, match=f"{name} has changed since.*--tokens.*--run-dir"):
        check_unchanged(command, FOLDER)
    write({name: before})


@pytest.mark.parametrize("command", LAYOUTS.values(), ids=LAYOUTS)
def test_an_edit_of_the_script_its_modules_or_its_config_is_refused(command):
    finish(command)
    for name in ("src/mine/train.py", "src/mine/layers.py", "conf/config.yaml"):
        assert_refused(command, name)


def test_an_edit_of_the_source_of_an_installed_copy_is_refused():
    os.rename("src", "site-packages")
    write(FILES)
    finish(COMMAND, python_path="site-packages")
    assert_refused(COMMAND, "src/mine/layers.py")


def test_code_and_configs_in_another_project_count_and_libraries_and_generated_code_do_not():
    write({"../lib/pyproject.toml": "", "../lib/conf.toml": "", "../cache/kernel.py": ""})
    write({"../lib/src/other.py": "import runpy; open('../lib/conf.toml'); runpy.run_path('../cache/kernel.py')"})
    write({"../target/one-1.dist-info/RECORD": "", "../target/one.py": ""})
    finish(command := [sys.executable, "-c", "import one, other"], python_path="../lib/src:../target")
    assert list(read_states(journal_in(FOLDER.logs))) == ["../lib/src/other.py", "../lib/conf.toml"]
    assert_refused(command, "../lib/conf.toml")


def test_an_edit_is_refused_from_another_folder(monkeypatch):
    finish(COMMAND)
    write({"conf/config.yaml": "rate: 2"})
    monkeypatch.chdir("..")
    with pytest.raises(ConfigError, match=r"config\.yaml has changed"):
        check_unchanged(COMMAND, RunFolder(Path("project/run")))


@pytest.mark.parametrize("name", ["src/mine/layers.py", "conf/config.yaml"])
def test_an_edit_during_the_run_is_refused(name):
    finish(COMMAND, during={name: "# edited"})
    with pytest.raises(ConfigError, match=f"{name} has changed"):
        check_unchanged(COMMAND, FOLDER)


def test_other_arguments_are_refused_and_not_stored():
    finish(COMMAND)
    with pytest.raises(ConfigError, match="the command after `--` has changed"):
        check_unchanged([*COMMAND, "--epochs", "2"], FOLDER)
    assert not any("secret" in path.read_text() for path in FOLDER.logs.iterdir())


def test_outputs_secrets_removed_inputs_and_unrelated_files_are_no_edit():
    finish(COMMAND)
    write(dict.fromkeys(("log.txt", "state.json", "native.txt", "weights.pt", ".env", "src/mine/plot.py"), "# later"))
    Path("conf/config.yaml").unlink()
    check_unchanged(COMMAND, FOLDER)


def test_a_resumed_run_belongs_to_its_last_start_and_records_both(capsys):
    finish(COMMAND)
    first = file_digest("src/mine/train.py")
    write({"src/mine/train.py": "import mine.plot", "conf/config.yaml": "# no longer read"})
    finish(COMMAND)
    assert "src/mine/train.py, conf/config.yaml have changed since the last start" in capsys.readouterr().err
    assert_refused(COMMAND, "src/mine/plot.py")
    assert {first, file_digest("src/mine/train.py")} <= set(journal_in(FOLDER.logs).read_text().split('"'))


def test_a_data_set_of_small_files_hides_no_config():
    write({f"conf/{number}.txt": "" for number in range(2 * FOLDER_FILES_MAX)})
    write({"read.py": "import glob; [open(name).read() for name in (*glob.glob('conf/*.txt'), 'conf/config.yaml')]"})
    finish(command := [sys.executable, "read.py"])
    assert len(read_states(journal_in(FOLDER.logs))) == FOLDER_FILES_MAX + 2
    assert_refused(command, "conf/config.yaml")


def test_a_run_of_0_13_0_keeps_the_modules_that_it_recorded():
    recorded = script_digests(COMMAND) | {"src/mine/layers.py": file_digest("src/mine/layers.py")}
    (FOLDER.logs / VERSION_FILE).write_text(json.dumps(recorded))
    assert_refused(COMMAND, "src/mine/layers.py")


def test_a_users_own_sitecustomize_still_runs():
    write({"src/sitecustomize.py": "OWN = 'own'", "show.py": "import sitecustomize; print(sitecustomize.OWN)"})
    command = [sys.executable, "show.py"]
    assert finish(command) == "own\n"
    assert_refused(command, "src/sitecustomize.py")


@pytest.mark.parametrize(
    ("command", "hinted"),
    [
        ("python -u run.py --lr=3e-4 --act gelu --data rows", None),
        ("python -m lab.train --amp", None),
        ("python run.py --data rows/part_*.bin --held-out=rows/part_[0-3].bin", None),
        ("python run.py --login Tulip*", "python run.py --login ..."),
        (
            "python run.py --db-pw Tulip --login=clerk:Cedar -pMaple -m Oak",
            "python run.py --db-pw ... --login=... ... -m ...",
        ),
    ],
)
def test_a_hint_repeats_the_command_without_what_may_be_a_secret(tmp_path, monkeypatch, command, hinted):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run.py").write_text("choices = ['gelu']")
    (tmp_path / "rows").mkdir()
    (tmp_path / "rows" / "part_0.bin").touch()
    assert " ".join(hinted_command(command.split())) == (hinted or command)
