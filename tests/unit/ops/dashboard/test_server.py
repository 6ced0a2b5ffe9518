"""The dashboard's HTTP server and command: access, caching and start-up errors."""

import gzip
import json
import re
import socket
import subprocess
import sys
from contextlib import ExitStack, closing
from dataclasses import replace
from http.client import HTTPConnection
from types import SimpleNamespace

import pytest

from isles.ops.cli import main
from isles.ops.cli.dashboard import _follow
from isles.ops.cli.options import load_config
from isles.ops.dashboard import server, service
from isles.ops.dashboard.access import read_token
from isles.ops.dashboard.service import Dashboard
from isles.ops.monitor.view import Health, History, Point, RunView
from isles.ops.settings import section_models
from isles.proto.errors import UsageError
from isles.proto.runtime.clock import ManualClock
from support.wait import WAIT_SECONDS

VIEW = RunView("here", Health("healthy", "Fine."), run="private-run", history=History(train_loss=(Point(1, 20, 3.5),)))
PRIVATE_PATHS = ("/", "/api/state", "/api/history", "/api/events", "/metrics")


@pytest.fixture
def serve():
    with ExitStack() as stack:
        yield lambda latest=lambda: VIEW, port=0, token="secret", **rest: stack.enter_context(
            closing(Dashboard(latest, port=port, token=token, **rest))
        )


def fetch(board, path, method="GET", body=None, **headers):
    with closing(HTTPConnection("127.0.0.1", board.port, timeout=WAIT_SECONDS)) as connection:
        connection.request(method, path, body, {name.replace("_", "-"): value for name, value in headers.items()})
        response = connection.getresponse()
        response.body = response.read()
        return response


def read(board, path, **request):
    return fetch(board, path, Authorization="Bearer secret", **request)


def statuses(board, **request):
    return {fetch(board, path, **request).status for path in PRIVATE_PATHS}


def generated_token(board):
    return re.fullmatch(rf"http://127.0.0.1:{board.port}/\?token=(.{{32}})", board.url)[1]


def signed_in(board, **headers):
    """Follow the printed link, and return the cookie."""
    return fetch(board, f"/?token={generated_token(board)}", **headers).headers["Set-Cookie"].split("; ")[0]


def test_on_loopback_a_generated_token_guards_all_but_the_metrics(serve):
    board = serve(token="")
    assert [path for path in PRIVATE_PATHS if fetch(board, path).status != 401] == ["/metrics"]
    assert statuses(board, Cookie=signed_in(board)) == {200}
    for host in ("localhost:9000", "LOCALHOST", "127.0.0.1:80", "[::1]:7780", "[::1]"):
        assert fetch(board, "/metrics", Host=host).status == 200
    for host in ("example.com", "localhost.example.com:7780", "127.0.0.1.example.com"):
        assert statuses(board, Host=host) == {401}
        assert statuses(board, Host=host, Cookie=signed_in(board, Host=host)) == {200}


def test_the_cookie_of_a_generated_token_replaces_that_of_the_last_start_on_its_port(serve):
    first, second = serve(token=""), serve(token="")
    old, new, beside = (
        signed_in(board, Host=f"localhost:{port}").split("=") for board, port in ((first, 1), (second, 1), (second, 2))
    )
    assert old[0] == new[0] != beside[0]
    assert fetch(second, "/", Host="localhost:1", Cookie="=".join(old)).status == 401


def test_a_token_guards_everything_but_the_health_check(serve):
    board = serve(token="secret")
    assert "secret" not in board.url
    assert statuses(board) == {401}
    for wrong in ("Bearer", "Bearer secre", "Bearer sécret", "Basic secret"):
        assert statuses(board, Authorization=wrong) == {401}
    assert statuses(board, Authorization="Bearer secret", Host="example.com") == {200}
    assert fetch(board, "/healthz").status == 200
    assert b'role="alert">' in fetch(board, "/?token=wrong").body
    assert b'role="alert">' not in fetch(board, "/").body


def test_signing_in_sets_a_cookie_for_that_token_only(serve):
    board, other = serve(token="a+b/c="), serve(token="other")
    form = fetch(board, "/", "POST", "token=a%2Bb%2Fc%3D", Content_Type="application/x-www-form-urlencoded")
    for response in (form, fetch(board, "/?token=a+b/c=")):
        assert (response.status, response.headers["Location"]) == (303, "./")
        cookie, *attributes = response.headers["Set-Cookie"].split("; ")
        assert "HttpOnly" in attributes
        assert statuses(board, Cookie=cookie) == {200}
        assert statuses(other, Cookie=cookie) == {401}
    wrong = fetch(board, "/", "POST", "token=x", Content_Type="application/x-www-form-urlencoded", Cookie=cookie)
    assert (wrong.status, b'role="alert">' in wrong.body) == (401, True)


def test_beyond_loopback_a_generated_token_guards_the_metrics_too(serve):
    board = serve(host="0.0.0.0", token="")
    assert statuses(board) == {401}
    assert statuses(board, Authorization=f"Bearer {generated_token(board)}") == {200}


def test_the_server_is_read_only_and_allows_only_its_own_scripts(serve):
    board = serve()
    for method in ("POST", "DELETE"):
        assert statuses(board, method=method, Authorization="Bearer secret") == {405}
    assert read(board, "/").headers["Content-Security-Policy"].startswith("default-src 'self';")
    assert b"plotly.js" in read(board, "/static/plotly.min.js").body[:200]


def test_a_document_is_encoded_once_for_all_viewers_until_it_changes(serve, monkeypatch):
    views, encoded, convert = [VIEW], [], server.history_document
    monkeypatch.setattr(server, "history_document", lambda history: encoded.append(history) or convert(history))
    board = serve(lambda: views[-1])
    first = read(board, "/api/history")
    assert json.loads(first.body)["train_loss"] == {"unix": [1], "tokens": [20], "value": [3.5]}
    views.append(replace(VIEW, revision=1))
    assert gzip.decompress(read(board, "/api/history", Accept_Encoding="gzip").body) == first.body
    assert read(board, "/api/history", If_None_Match=first.headers["ETag"]).status == 304
    assert len(encoded) == 1
    views.append(replace(VIEW, history=History()))
    assert read(board, "/api/history", If_None_Match=first.headers["ETag"]).status == 200


def test_a_poll_waits_for_the_next_view(serve):
    old = iter([VIEW] * 3)
    board = serve(lambda: next(old, replace(VIEW, revision=1)))
    assert json.loads(read(board, "/api/state?after=0").body)["revision"] == 1


def test_a_taken_port_is_skipped_by_default_and_an_error_if_requested(serve, monkeypatch, tmp_path, capsys):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        monkeypatch.setattr(service, "DEFAULT_PORT", port)
        assert serve(port=None).port != port
        assert main.run(["dashboard", str(tmp_path), "--port", str(port)]) == 2
    assert f"port {port}: Address already in use. Choose another port" in capsys.readouterr().err


def test_a_folder_without_a_run_is_refused(tmp_path, capsys):
    (tmp_path / "notes.txt").touch()
    for folder in (tmp_path, tmp_path / "missing"):
        assert main.run(["dashboard", str(folder), "--port=0"]) == 2
        printed = capsys.readouterr()
        assert str(folder) in printed.err


def test_a_token_file_overrides_the_variable_however_it_was_saved(tmp_path, monkeypatch):
    monkeypatch.setenv("ISLES_DASHBOARD__TOKEN", "from-variable\n")
    (tmp_path / "token").write_bytes(b"\xef\xbb\xbffrom-file \r\n\r\n")
    assert (read_token(), read_token(tmp_path / "token")) == ("from-variable", "from-file")


def test_other_commands_neither_refuse_nor_keep_the_token(monkeypatch):
    monkeypatch.setenv("ISLES_DASHBOARD__TOKEN", "hidden-value")
    assert "hidden-value" not in repr(vars(load_config(section_models(), file=None, stated=[])))


@pytest.mark.parametrize("content", [None, b"", b"two\nlines", b"\xff\xfe"])
def test_a_bad_token_file_never_starts_an_open_dashboard(tmp_path, capsys, content):
    if content is not None:
        (tmp_path / "token").write_bytes(content)
    assert main.run(["dashboard", str(tmp_path), "--port=0", f"--token-file={tmp_path / 'token'}"]) == 2
    assert str(tmp_path / "token") in capsys.readouterr().err


@pytest.mark.long
def test_the_dashboard_loads_no_tensor_library():
    program = "import sys, isles.ops.cli.dashboard, isles.ops.dashboard.service; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-P", "-c", program], text=True).split()
    assert {"numpy", "plotly", "torch"}.isdisjoint(loaded)


@pytest.mark.parametrize(("seconds", "num_lines"), [(5, 0), (60, 2)])
def test_only_a_long_silence_of_the_broker_is_logged(capsys, seconds, num_lines):
    clock = ManualClock()
    healthy = RunView("broker", Health("healthy", "Training on 2 workers."))
    views = [*[RunView("broker", Health("unreachable", "No answer."))] * seconds, healthy, healthy]

    def wait(*_):
        clock.advance(1)
        source.error = None if views else UsageError("over")
        return views.pop(0) if views else healthy

    source = SimpleNamespace(view=healthy, error=None, wait=wait)
    with pytest.raises(UsageError):
        _follow(source, clock.now)
    assert capsys.readouterr().err.splitlines() == ["isles: No answer.", "isles: The broker answers again."][:num_lines]
