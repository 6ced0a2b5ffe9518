"""The S3 settings of the environment."""

import pytest

from isles.proto.config.s3 import client_settings
from isles.proto.errors import ConfigError


def test_a_secret_may_be_in_a_file_and_its_variable_wins(monkeypatch, tmp_path):
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY", raising=False)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY_FILE", str(tmp_path / "secret"))
    with pytest.raises(ConfigError, match="AWS_SECRET_ACCESS_KEY_FILE: cannot read"):
        client_settings()
    (tmp_path / "secret").write_text("filed\n")
    assert client_settings()["secret_access_key"] == "filed"
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "given")
    assert client_settings()["secret_access_key"] == "given"
