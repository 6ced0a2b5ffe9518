"""A refused `up` says that it has stopped what ran before."""

from contextlib import suppress

import pytest

from isles.ops.compose import container, mounts
from isles.ops.compose.share import Share
from isles.proto.errors import ConfigError


@pytest.mark.parametrize("has_started", [False, True])
@pytest.mark.parametrize("error", [None, ConfigError, RuntimeError])
@pytest.mark.parametrize(
    ("command", "check"), [("keys", "deliver_flags"), ("prepare", "prepare_start"), ("region", "deliver_region")]
)
def test_only_a_failure_after_an_earlier_start_says_so(
    command, check, error, has_started, tmp_path, monkeypatch, capsys
):
    def work(_logger):
        if error:
            raise error("a slip")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("REGIONS", "")
    monkeypatch.setattr(container, check, work)
    monkeypatch.setattr(container, "run", lambda _: 0)
    monkeypatch.setattr(mounts, "KEYS_DIR", tmp_path)
    monkeypatch.setattr(mounts, "LAST_SETTINGS", tmp_path / "relay")
    if has_started:
        (tmp_path / "relay").mkdir()
        Share().write(tmp_path / "relay")
    with suppress(RuntimeError):
        container.main([command])
    assert ("is now stopped" in capsys.readouterr().err) == bool(error and has_started)
