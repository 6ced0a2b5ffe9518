"""A finished run is not the answer to another script."""

from pathlib import Path

import pytest

from isles.ops.launcher.script_version import check_unchanged, recording_script
from isles.ops.run_dir import RunFolder
from isles.proto.errors import ConfigError

FILES = {
    "code/train.py": "import torch, nets.small\n",
    "code/nets/small.py": "from . import layers\n",
    "code/nets/layers.py": "",
    "code/plot.py": "",
    "config.yaml": "rate: 1",
    "log.txt": "",
    "run.sh": 'exec python "code/train.py" --config=config.yaml\n',
}
COMMAND = ["python", "code/train.py", "--config=config.yaml", "--log", "log.txt", "--token", "secret"]


@pytest.fixture
def finish(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {**FILES, "run/logs/up.out": ""}.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)

    def finish(command, during="log.txt"):
        with recording_script(command, folder := RunFolder(Path("run"))):
            Path(during).write_text("# written during the run")
        return folder

    return finish


@pytest.mark.parametrize("command", [COMMAND, ["sh", "run.sh"], ["sh", "-c", FILES["run.sh"]]])
@pytest.mark.parametrize("name", ["code/train.py", "code/nets/layers.py", "config.yaml"])
def test_an_edit_of_the_script_its_modules_or_its_settings_is_refused(finish, command, name):
    check_unchanged(command, folder := finish(command))
    Path(name).write_text(FILES[name] + "# edited")
    with pytest.raises(ConfigError, match=f"{name} has changed.*--run-dir"):
        check_unchanged(command, folder)


def test_an_edit_of_a_module_during_its_run_is_refused(finish):
    command = ["python", "-m", "code.plot"]
    with pytest.raises(ConfigError, match=r"code/plot\.py has changed"):
        check_unchanged(command, finish(command, during="code/plot.py"))


def test_other_arguments_are_refused_and_not_stored(finish):
    folder = finish(COMMAND)
    with pytest.raises(ConfigError, match="the command after `--` has changed"):
        check_unchanged([*COMMAND, "--epochs", "2"], folder)
    assert not any("secret" in path.read_text() for path in folder.logs.iterdir())


def test_outputs_removed_inputs_and_unrelated_files_are_no_edit(finish):
    folder = finish(COMMAND)
    for name in ("log.txt", "code/plot.py"):
        Path(name).write_text("# later")
    Path("config.yaml").unlink()
    check_unchanged(COMMAND, folder)
