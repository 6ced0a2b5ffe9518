"""The files that users edit are UTF-8, with or without a byte order mark."""

import pytest

from isles.ops.cli.main import run
from isles.ops.cli.options import load_config
from isles.ops.dashboard.access import read_token
from isles.ops.hosts.host_list import read_hosts
from isles.ops.hosts.requirements import read_requirements
from isles.proto.auth.key_files import read_allow_list, read_client_key
from isles.proto.errors import ConfigError
from isles.workers.learner.settings import WorkerSettings


def save(path, text):
    path.write_text(text, encoding="utf-8-sig", newline="\r\n")


def test_a_settings_file_may_have_a_byte_order_mark(tmp_path):
    save(file := tmp_path / "isles.toml", '[worker]\ncheckpoint_dir = "größe"\n')
    config = load_config({"worker": WorkerSettings}, file=file, stated=[], assignments=[])
    assert config.section("worker", WorkerSettings).checkpoint_dir.name == "größe"


def test_key_files_may_have_a_byte_order_mark(tmp_path):
    assert run(["keys", "deliver", f"--keys={tmp_path}/broker", f"us=worker:{tmp_path}/us"]) == 0
    before = read_client_key(tmp_path / "us/us.key"), read_allow_list(tmp_path / "broker")
    for file in filter(lambda path: path.is_file(), tmp_path.glob("*/*")):
        save(file, file.read_text())
    assert (read_client_key(tmp_path / "us/us.key"), read_allow_list(tmp_path / "broker")) == before


@pytest.mark.parametrize(("encoding", "line"), [("utf-16", 1), ("cp1252", 2)])
@pytest.mark.parametrize(
    "read",
    [
        lambda path: load_config({"worker": WorkerSettings}, file=path, stated=[]),
        lambda path: read_hosts(f"@{path}"),
        lambda path: read_requirements(str(path)),
        read_client_key,
        read_token,
    ],
    ids=["settings", "hosts", "requirements", "key", "token"],
)
def test_another_encoding_is_refused(read, encoding, line, tmp_path):
    (path := tmp_path / "edited").write_text("\n# größe\n", encoding=encoding)
    path.chmod(0o600)
    with pytest.raises(ConfigError, match=f"edited, line {line}: the text is not UTF-8. Save the file as UTF-8"):
        read(path)
