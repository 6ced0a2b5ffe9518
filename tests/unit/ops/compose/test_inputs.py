"""How the Compose services find a missing or unreadable model or data set."""

import os
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from isles.ops.compose.inputs import USER, check_local, check_on_hub, inputs_of
from isles.proto.errors import UsageError
from isles.workers.trainer.tasks.settings import TaskSettings


@pytest.fixture
def folder():
    with tempfile.TemporaryDirectory() as name:  # unlike tmp_path, within reach of another user
        for path in ("my data/train/a.jsonl", "my data/.hidden", "base/model.safetensors", "base/old/optimizer.pt"):
            Path(name, path).parent.mkdir(parents=True, exist_ok=True)
            Path(name, path).touch()
        subprocess.run(["chmod", "-R", "a+rX", name], check=True)
        yield Path(name)


@contextmanager
def closed(path):
    """Deny this process access to a path, as if another user had made it under umask 077."""
    mode, user = path.stat().st_mode, os.geteuid()
    path.chmod(0)
    os.seteuid(user or USER)
    try:
        yield
    finally:
        os.seteuid(user)
        path.chmod(mode)


def test_urls_are_no_inputs_and_hub_names_are_left_open(folder):
    sources = ["s3://bucket/a", "owner/name", "hf://datasets/a/b", "my data", "./my data:config", "./**/*.jsonl"]
    inputs = inputs_of({"ISLES_TASK__DATA": "\n".join(sources), "ISLES_TASK__MODEL": "base"})
    assert check_local(inputs, folder, is_thorough=True) == [("data", "owner/name"), ("data", "hf://datasets/a/b")]


@pytest.mark.parametrize(
    "given", [("data", "./absent"), ("eval_data", "./*.csv"), ("model", "../base"), ("chat_template", "a.jinja")]
)
def test_a_missing_path_is_named(folder, given):
    with pytest.raises(UsageError, match=r"does not exist .* INPUT_DIR"):
        check_local([given], folder)


@pytest.mark.parametrize("name", ["absent.jsonl", "absent", "base/absent"])
def test_missing_data_that_is_no_hub_name_is_named(folder, monkeypatch, name):
    monkeypatch.chdir(folder)
    with pytest.raises(UsageError, match=f"--data {name} does not exist"):
        check_on_hub(check_local([("data", name)], folder), TaskSettings())
    with pytest.raises(UsageError, match=f"^{name} does not exist"):
        check_local([("data", name)], folder, is_built_in=True)


@pytest.mark.parametrize(
    ("given", "path", "command"),
    [
        (("data", "./my data"), "my data/train/a.jsonl", "chmod o+x . && chmod -R o+rX 'my data'"),
        (("data", "my data/train/*.jsonl"), "my data/train", "chmod o+x . 'my data' && chmod -R o+rX 'my data/train'"),
        (("model", "base"), "base/model.safetensors", "chmod o+x . && chmod -R o+rX base"),
        (("model", "./base"), ".", "chmod o+x . && chmod -R o+rX base"),
    ],
)
def test_an_unreadable_input_names_the_user_and_the_command(folder, given, path, command):
    with closed(folder / path), pytest.raises(UsageError, match="cannot be read by user 10001") as caught:
        check_local([given], folder, is_thorough=True)
    assert str(caught.value).endswith(f": {command}")


@pytest.mark.parametrize("path", ["my data/.hidden", "base/old"])
def test_files_that_nobody_reads_may_be_closed(folder, path):
    with closed(folder / path):
        assert check_local([("data", "my data"), ("model", "base")], folder, is_thorough=True) == []


def test_hub_names_need_no_access_to_the_input_folder(folder):
    with closed(folder):
        assert check_local([("model", "gpt2")], folder) == [("model", "gpt2")]
