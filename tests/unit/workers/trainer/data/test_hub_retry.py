"""Temporary errors of the Hub, against a local server that fails as told."""

import errno
import hashlib
import json
import socket
import threading
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from huggingface_hub import constants

from isles.proto.errors import OfflineError, UnreachableError, UsageError
from isles.workers.trainer.data import hub_retry
from isles.workers.trainer.data.hub import HubDataset
from isles.workers.trainer.models.pretrained import ModelSource

COMMIT = "c" * 40
FILE, TEXT = "train.jsonl", '{"text": "a"}'
DROP = (0, {})
NOW = 1_800_000_000


class Hub(BaseHTTPRequestHandler):
    """Serves one file in every repository. Requests whose path contains `server.part` first get `server.faults`."""

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, headers, body = 200, {}, json.dumps({"id": "owner/name", "sha": COMMIT})
        if self.server.faults and self.server.part in self.path and "owner" in self.path:  # not the library's own
            status, headers = self.server.faults.pop(0)
        elif self.path.startswith("/storage"):
            status = self.server.storage_status
        elif "/xet-read-token" in self.path:
            access = {"casUrl": f"{constants.ENDPOINT}/storage", "accessToken": "made-up", "exp": 2 * NOW}
            names = ("X-Xet-Cas-Url", "X-Xet-Access-Token", "X-Xet-Token-Expiration")
            body, headers = json.dumps(access), dict(zip(names, access.values(), strict=True))
        elif "/tree/" in self.path or "/paths-info/" in self.path:
            body = json.dumps([{"type": "file", "path": FILE, "size": len(TEXT), "oid": "0" * 40}])
        elif self.path.endswith(FILE):
            xet = {"X-Xet-Hash": "a" * 64, "X-Xet-Refresh-Route": f"{constants.ENDPOINT}/owner/xet-read-token"}
            body, headers = TEXT, xet if self.server.storage_status else {}
        elif "/resolve/" in self.path:
            status, headers = 404, {"X-Error-Code": "EntryNotFound"}
        if not status:
            return
        self.send_response(status)
        etag = hashlib.sha1(body.encode()).hexdigest()
        for name, value in {"X-Repo-Commit": COMMIT, "ETag": etag, "Content-Length": len(body), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body.encode())

    do_HEAD = do_POST = do_GET  # noqa: N815


@pytest.fixture
def use_port(monkeypatch):
    def use(port):
        endpoint = f"http://127.0.0.1:{port}"
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, endpoint)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", endpoint)

    return use


@pytest.fixture
def hub(monkeypatch, tmp_path, use_port):
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        server.faults, server.part, server.sleeps = [], "", []
        server.storage_status = 0  # if set, the file is in Xet storage, which answers with it
        use_port(server.server_port)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(hub_retry, "sleep", server.sleeps.append)
        monkeypatch.setattr(hub_retry, "time", lambda: NOW)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def go_offline(use_port):
    with socket.socket() as closed:  # bound but not listening
        closed.bind(("127.0.0.1", 0))
        yield lambda: use_port(closed.getsockname()[1])


def dataset(name="owner/name"):
    return HubDataset(name, "").download([FILE])[0].read_text()


def model():
    folder = ModelSource("owner/name")._download((FILE,), "")
    return Path(folder, FILE).read_text()


@pytest.mark.parametrize("load", [dataset, model])
@pytest.mark.parametrize(
    ("faults", "sleeps"),
    [
        ([(503, {}), (500, {}), DROP, (429, {})], [1, 2, 4, 8]),
        ([(429, {"Retry-After": "40"})], [40]),
        ([(503, {"Retry-After": formatdate(NOW + 25, usegmt=True)})], [25]),
        ([(429, {"RateLimit": '"api";r=0;t=55'})], [55]),
        ([(429, {"Retry-After": "soon"})], [1]),
    ],
)
def test_temporary_errors_are_retried(hub, load, faults, sleeps):
    hub.faults += faults
    assert (load(), hub.sleeps) == (TEXT, sleeps)


@pytest.mark.parametrize("load", [dataset, model])
@pytest.mark.parametrize(
    ("fault", "sleeps", "text"),
    [
        ((502, {}), [1, 2, 4, 8], r"status 502\), after trying for 15 s"),
        (DROP, [1, 2, 4, 8], "dropped the connection"),
        ((429, {"Retry-After": "200"}), [200], "Try again in 200 s"),
        ((429, {"Retry-After": "86400"}), [], "Try again in 86400 s"),
    ],
)
def test_a_lasting_error_ends_the_retries(hub, load, fault, sleeps, text):
    hub.faults += [fault] * 9
    with pytest.raises(UnreachableError, match=text):
        load()
    assert hub.sleeps == sleeps


def test_a_streamed_dataset_outlasts_more_errors_without_the_pauses_of_a_download(hub, monkeypatch):
    monkeypatch.setattr("isles.workers.trainer.data.streaming.retry.FIRST_DELAY_SECONDS", 1e-5)
    hub.faults += [(503, {})] * 7
    assert (HubDataset("owner/name", "", is_streamed=True).commit, hub.faults, hub.sleeps) == (COMMIT, [], [])


@pytest.mark.parametrize("fault", [(429, {}), (503, {}), DROP])
def test_the_listing_of_a_dataset_is_retried(hub, datasets, monkeypatch, fault):
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(datasets.config, "HF_ENDPOINT", constants.ENDPOINT)
    hub.faults, hub.part = [fault], "/revision/"
    assert (HubDataset("owner/listed", "").splits(), hub.sleeps) == ({"train": [FILE]}, [1])


@pytest.mark.parametrize("status", [401, 403, 404])
def test_a_wrong_name_is_not_retried(hub, status):
    hub.faults += [(status, {})]
    with pytest.raises(UsageError, match="does not exist as a local path"):
        dataset()
    assert hub.sleeps == []


@pytest.mark.parametrize(("name", "error"), [("dta/b", UsageError), ("hf://datasets/owner/name", UnreachableError)])
def test_an_offline_machine_fails_at_once(hub, go_offline, name, error):
    go_offline()
    with pytest.raises(error, match="could not be found on the Hub"):
        dataset(name)
    assert hub.sleeps == []


def test_only_a_failed_connection_makes_a_name_worth_another_try(hub, go_offline):
    hub.faults += [(404, {})]
    with pytest.raises(UsageError) as wrong:
        dataset("owner/name")
    assert not isinstance(wrong.value, OfflineError)
    go_offline()
    with pytest.raises(OfflineError):
        dataset("dta/b")


@pytest.mark.parametrize("load", [dataset, model])
def test_cached_files_load_without_the_hub(hub, go_offline, monkeypatch, load):
    load()
    hub.faults += [(429, {})] * 9
    assert load() == TEXT
    go_offline()
    assert load() == TEXT
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert (load(), hub.sleeps) == (TEXT, [])


@pytest.mark.parametrize("load", [dataset, model])
@pytest.mark.parametrize("part", ["", "/resolve/"])
@pytest.mark.parametrize(
    ("status", "reason"), [(401, "Invalid credentials in Authorization header"), (403, "No right")]
)
def test_a_refused_token_is_final_and_has_the_hubs_reason(hub, monkeypatch, load, part, status, reason):
    monkeypatch.setenv("HF_TOKEN", "made-up")
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", False)
    hub.faults, hub.part = [(status, {"X-Error-Message": reason})] * 9, part
    with pytest.raises(UsageError, match=f"the Hub refuses HF_TOKEN .*{reason}") as raised:
        load()
    assert (raised.type, hub.sleeps) == (UsageError, [])


@pytest.mark.parametrize("load", [lambda: dataset("hf://datasets/owner/name"), model])
@pytest.mark.parametrize("part", ["", "/resolve/"])
def test_the_403_of_a_proxy_is_an_outage(hub, load, part):
    hub.faults, hub.part = [(403, {})] * 9, part
    with pytest.raises(UnreachableError, match="403"):
        load()


@pytest.fixture
def xet(hub, monkeypatch, tmp_path):
    """Download with the real hf_xet, without its minutes of retries."""
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", False)
    settings = {"CLIENT_RETRY_MAX_ATTEMPTS": 1, "CLIENT_RETRY_BASE_DELAY": "1ms", "TELEMETRY_ENABLED": 0}
    for name, value in (settings | {"CACHE": tmp_path / "xet"}).items():
        monkeypatch.setenv(f"HF_XET_{name}", str(value))
    hub.storage_status = 503


@pytest.mark.long
@pytest.mark.parametrize("load", [dataset, model])
@pytest.mark.parametrize("status", [503, 403])
def test_a_failure_of_xet_storage_is_an_outage(hub, xet, load, status):
    hub.storage_status = status
    with pytest.raises(UnreachableError, match=str(status)):
        load()
    hub.storage_status = 0
    assert load() == TEXT


def test_a_refused_request_for_access_to_xet_storage_is_final(hub, xet):
    hub.faults, hub.part = [(403, {"X-Error-Message": "No right"})] * 9, "/xet-read-token"
    with pytest.raises(UsageError, match="No right"):
        model()


@pytest.mark.parametrize("load", [dataset, model])
@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "full"), RuntimeError(f"I/O (os error {errno.ENOSPC})")])
def test_a_full_disk_is_no_outage(hub, monkeypatch, load, error):
    def fail(*_, **__):
        raise error

    monkeypatch.setattr("huggingface_hub.file_download.http_get", fail)
    with pytest.raises(UsageError, match=r"No space left.*HF_HOME"):
        load()
