"""Resolving data sources."""

import gzip
import hashlib
import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

from isles.proto.errors import UsageError

COMMIT = "c0ffee00" * 5
REPOSITORY = {
    "README.md": """---
configs:
- config_name: en
  data_files:
  - {split: train, path: a*.jsonl}
  - {split: validation, path: b.jsonl}
  - {split: test, path: c.jsonl}
- config_name: de
  data_files: d.jsonl
---
""",
    **{f"{name}.jsonl": json.dumps({"text": name}) for name in ("a1", "a2", "b", "c", "d")},
}


def texts(data):
    return tuple(b"".join(bytes(ids.tolist()) for ids, _ in split).decode() for split in (data.train, data.validation))


class Hub(BaseHTTPRequestHandler):
    """Serves REPOSITORY as the dataset owner/name."""

    def do_GET(self):
        path = unquote(urlsplit(self.path).path)
        self.server.paths.append(path)
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if "/owner/name" not in path:
            body = None
        elif "/resolve/" in path:
            body = REPOSITORY.get(path.rpartition("/")[2])
        elif "/tree/" in path or "/paths-info/" in path:
            files = [
                {"type": "file", "path": name, "size": len(text), "oid": name} for name, text in REPOSITORY.items()
            ]
            body = json.dumps(files)
        else:
            body = json.dumps({"id": "owner/name", "sha": COMMIT})
        content = (body or "").encode()
        self.send_response(200 if body else 404)
        self.send_header("X-Error-Code", "" if body else "EntryNotFound")
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header("ETag", hashlib.sha1(content).hexdigest())
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    do_HEAD = do_POST = do_GET  # noqa: N815


@pytest.fixture
def hub(datasets, monkeypatch, tmp_path):
    from huggingface_hub import constants

    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        server.paths = []
        endpoint = f"http://127.0.0.1:{server.server_port}"
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, endpoint)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", endpoint)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hf/hub"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(datasets.config, "HF_ENDPOINT", endpoint)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def test_a_hub_dataset_is_pinned_and_then_needs_no_network(hub, load, monkeypatch):
    data = load("owner/name:en")
    assert texts(data) == ("a1\na2\n", "b\n")
    assert data.pinned == {"data": "hf://datasets/owner/name:en", "data_revision": COMMIT}
    assert not [path for path in hub.paths if path.endswith(("c.jsonl", "d.jsonl"))]
    hub.paths.clear()
    monkeypatch.setitem(sys.modules, "datasets", None)
    assert load(**data.pinned).digest == data.digest
    assert hub.paths == []


def test_a_prefixed_name_is_never_a_local_path(hub, write, load):
    for folder in ("owner/name", "hf:/datasets/owner/name"):
        write(f"{folder}/a.txt", "local")
    data = load("owner/name", eval_data="hf://datasets/owner/name:de")
    assert texts(data) == ("local\n", "d\n")
    assert data.pinned == {"eval_data": "hf://datasets/owner/name:de", "eval_data_revision": COMMIT}
    with pytest.raises(UsageError, match="Invalid Hub dataset name"):
        load("hf://datasets/../owner")


def test_a_mistyped_path(hub, write, load):
    write("data/a.txt", "text")
    for name in ("dta", "dta/a.txt", "data/b", "data/*.csv", "./dta/b"):
        with pytest.raises(UsageError, match="does not exist"):
            load(name)
    assert hub.paths == []
    with pytest.raises(UsageError, match="does not exist as a local path and could not be found on the Hub"):
        load("dta/b")


def test_a_folder_with_a_dataset_card(datasets, write, load, monkeypatch):
    for name, content in REPOSITORY.items():
        write(f"repo/{name}", content)
    with pytest.raises(UsageError, match=r"'en', 'de'.*repo:CONFIG"):
        load("repo")
    assert texts(load("repo:en")) == ("a1\na2\n", "b\n")
    monkeypatch.setitem(sys.modules, "datasets", None)
    assert load("repo:en").counts["num_skipped_files"] == 2


def test_a_card_with_a_byte_order_mark_is_not_ignored_silently(write, load):
    write("repo/README.md", REPOSITORY["README.md"].encode("utf-8-sig"))
    for name in ("train", "validation"):
        write(f"repo/{name}.jsonl", json.dumps({"text": name}))
    assert any("dataset card (it has a byte order mark)" in text for text in load("repo").warnings)


def test_a_card_cannot_name_files_outside_its_folder(datasets, write, load):
    write("private.txt", "secret")
    write("repo/README.md", "---\nconfigs:\n- config_name: default\n  data_files: ../private.txt\n---\n")
    with pytest.raises(UsageError, match="outside"):
        load("repo")


def test_save_to_disk(datasets, load):
    splits = {name: datasets.Dataset.from_dict({"text": [name]}) for name in ("train", "validation", "extra")}
    datasets.DatasetDict(splits).save_to_disk("saved")
    Path("saved/train/cache-0.arrow").write_bytes(next(Path("saved/extra").glob("*.arrow")).read_bytes())
    assert texts(load("saved")) == ("train\n", "validation\n")
    assert texts(load("saved/extra", eval_data="saved")) == ("extra\n", "validation\n")


def test_a_mixed_folder_reports_skipped_files(write, load):
    write("d/a.jsonl.gz", gzip.compress(b'{"text": "a"}'))
    write("d/dev-notes.txt", "b".encode("utf-16"))
    skipped = [write(f"d/{name}", "x") for name in ("README.md", ".hidden", "make.py", "logo.png")]
    skipped += [write("d/empty.txt", ""), write("d/binary.txt", bytes(9))]
    Path("d/loop").symlink_to(".")
    data = load("d", encoding="dev-notes.txt=utf-16")
    assert texts(data)[0] == "a\nb\n"
    assert all(name in " ".join(data.warnings) for name in [*skipped, "d/loop"])


@pytest.mark.parametrize("form", ["{}.txt", "wiki.{}.txt", "{}/0.txt", "data/{}-00000-of-00001.txt"])
def test_splits_are_found_by_name(form, write, load):
    for split in ("train", "valid", "test"):
        write("d/" + form.format(split), split)
    for name in ("d", "d/**/*.txt"):
        assert texts(load(name)) == ("train\n", "valid\n")
        assert "does not use the test split" in load(name).warnings[0]


def test_split_words_in_a_few_document_names_are_not_splits(write, load):
    for name in ("a", "b", "c", "test-drive", "train-station"):
        write(f"d/{name}.txt", name)
    assert texts(load("d"))[0] == "a\nb\nc\ntest-drive\ntrain-station\n"


def test_eval_data_inside_the_training_folder_is_not_trained(write, load):
    write("d/a.txt", "a")
    assert texts(load("d", eval_data=write("d/b.txt", "b"))) == ("a\n", "b\n")
