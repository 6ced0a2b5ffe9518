"""`isles invite` for a run folder whose broker has a WebSocket port, and `isles doctor` with such an invite."""

import json
import socket

import pytest

from isles.ops.admin.key_dir import KeyFolder
from isles.ops.cli import main
from isles.ops.run_dir import RunFolder
from isles.proto.auth.key_files import read_invite


@pytest.fixture
def invite(tmp_path):
    folder = RunFolder(tmp_path)
    KeyFolder(folder.keys).make(1)

    def run(setting, *flags, port=7703):
        folder.config.write_text(f'[broker]\nkeys = "keys"\nwebsocket_port = {port}\n{setting}')
        return main.run(["invite", f"--run-dir={tmp_path}", "--region=eu", f"--output={tmp_path}/eu.invite", *flags])

    return run


@pytest.mark.parametrize(
    ("setting", "flags", "expected"),
    [
        ('websocket_url = "wss://example.com/isles"', [], "wss://example.com/isles"),
        ('websocket_bind = "tcp://0.0.0.0"', [], f"ws://{socket.gethostname()}:7703"),
        ('bind = "tcp://0.0.0.0"', ["--host=fd00::1"], "ws://[fd00::1]:7703"),
        ("", ["--broker=a:7700,wss://b/x"], "tcp://a:7700,wss://b/x"),
    ],
)
def test_an_invite_names_the_websocket_port(invite, tmp_path, setting, flags, expected):
    assert invite(setting, *flags) == 0
    assert read_invite(tmp_path / "eu.invite").broker == expected


def test_a_port_on_loopback_is_not_offered_under_another_host(invite, capsys):
    assert invite("", "--host=example.com") == 2
    assert "--broker wss://HOST/PATH" in capsys.readouterr().err


def test_doctor_checks_the_address_of_an_invite(invite, tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        assert invite("", port=port) == 0
        capsys.readouterr()
        assert main.run(["doctor", f"--invite={tmp_path}/eu.invite", "--json"]) == 1
    found = json.loads(capsys.readouterr().out)
    assert found["broker"] == f"ws://127.0.0.1:{port}"
    assert [one["check"] for one in found["findings"] if one["verdict"] == "wrong"] == ["connect"]
