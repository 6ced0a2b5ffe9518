"""Settings and keys load as Windows editors and PowerShell save them."""

import pytest

from isles.ops.cli.main import run
from isles.ops.cli.options import load_config
from isles.proto.auth.key_files import read_allow_list, read_client_key
from isles.workers.learner.settings import WorkerSettings


@pytest.fixture(params=["utf-8", "utf-16-le", "utf-16-be"])
def save(request):
    return lambda path, text: path.write_text(f"\ufeff{text}", encoding=request.param, newline="\r\n")


def test_a_settings_file_may_have_a_byte_order_mark(save, tmp_path):
    save(file := tmp_path / "isles.toml", '[worker]\ncheckpoint_dir = "größe"\n')
    config = load_config({"worker": WorkerSettings}, file=file, stated=[], assignments=[])
    assert config.section("worker", WorkerSettings).checkpoint_dir.name == "größe"


def test_key_files_may_have_a_byte_order_mark(save, tmp_path):
    assert run(["keys", "deliver", f"--keys={tmp_path}/broker", f"us=worker:{tmp_path}/us"]) == 0
    before = read_client_key(tmp_path / "us/us.key"), read_allow_list(tmp_path / "broker")
    for file in filter(lambda path: path.is_file(), tmp_path.glob("*/*")):
        save(file, file.read_text())
    assert (read_client_key(tmp_path / "us/us.key"), read_allow_list(tmp_path / "broker")) == before
