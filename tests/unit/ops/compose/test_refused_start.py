"""A refused `up` says that it has stopped what ran before."""

from contextlib import suppress

import pytest

from isles.ops.compose import container
from isles.ops.compose.share import Share
from isles.proto.errors import ConfigError


@pytest.mark.parametrize("has_started", [False, True])
@pytest.mark.parametrize("error", [None, ConfigError, RuntimeError])
@pytest.mark.parametrize(
    ("command", "check"), [("keys", "_deliver_flags"), ("prepare", "_prepare"), ("region", "_deliver_region")]
)
def test_only_a_failure_after_an_earlier_start_says_so(
    command, check, error, has_started, tmp_path, monkeypatch, capsys
):
    def work(_logger):
        if error:
            raise error("a slip")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("REGIONS", "")
    for name, value in {
        check: work,
        "run": lambda _: 0,
        "KEYS_DIR": tmp_path,
        "LAST_SETTINGS": tmp_path / "relay",
    }.items():
        monkeypatch.setattr(container, name, value)
    if has_started:
        (tmp_path / "relay").mkdir()
        Share().write(tmp_path / "relay")
    with suppress(RuntimeError):
        container.main([command])
    assert ("is now stopped" in capsys.readouterr().err) == bool(error and has_started)
