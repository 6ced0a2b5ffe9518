"""Fixture that runs `isles keys` in a temporary folder."""

from collections.abc import Callable
from pathlib import Path

import pytest

from isles.ops.cli import main


@pytest.fixture
def isles(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Callable[..., str]:
    """Run `isles keys ...` in the test's folder and return its output."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments: str, code: int = 0) -> str:
        assert main.run(["keys", *arguments]) == code
        out, err = capsys.readouterr()
        assert (err == "") == (code == 0)
        return str(out + err)

    return run
