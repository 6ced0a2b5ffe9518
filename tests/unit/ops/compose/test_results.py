"""The host folder of Compose's follower, and the hints of its summary."""

import os
from pathlib import Path

import pytest

from isles.ops.compose.results import SHARED_MODE, ComposeHints, share_folder
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.run_dir import RunFolder
from isles.proto.errors import UsageError
from isles.proto.run.record import Budget


def test_an_empty_folder_goes_to_the_containers_user_and_the_hosts_group(tmp_path, monkeypatch):
    owners = []
    monkeypatch.setattr(os, "chown", lambda _, *owner: owners.append(owner))  # which needs root
    (folder := tmp_path / "results").mkdir()
    share_folder(folder, tmp_path, 10001, "results")
    assert owners[-1] == (10001, tmp_path.stat().st_gid)
    assert folder.stat().st_mode & 0o7777 == SHARED_MODE


def test_a_folder_with_the_users_own_files_is_left_alone(tmp_path):
    (tmp_path / "thesis.tex").touch()
    with pytest.raises(UsageError, match="Set RESULT_DIR"):
        share_folder(tmp_path, tmp_path, 10001, ".")


@pytest.mark.parametrize("status", ["finished", "failed"])
def test_every_hint_is_a_host_path_or_a_command_for_this_project(tmp_path, status):
    (tmp_path / "model").mkdir()
    (tmp_path / "model/adapter_config.json").touch()
    hints = ComposeHints(BrokerEndpoint("broker:7700"), tmp_path, Path("out"), tmp_path, project="second")
    steps = dict(hints.next_steps(RunFolder(tmp_path), status, "hf", Budget(tokens=9)))
    assert steps.pop("adapter", "out/model") == "out/model"
    assert ("Ctrl-C" in steps.get("stop", "")) == (status == "finished")
    assert steps
    commands = (command.removeprefix("NEXT_RUN=new-name ") for command in steps.values())
    assert all(command.startswith("docker compose -p second ") for command in commands)
