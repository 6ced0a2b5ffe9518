"""A loopback web server that serves a folder, as plain files, the bucket `files` and the Hub dataset `owner/code`."""

import hashlib
import json
import re
import threading
from contextlib import suppress
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

COMMIT = "c" * 40
DATASET = "owner/code"


class DataServer(ThreadingHTTPServer):
    """Serves `/files/NAME` and the Hub's API, whose listings are paged and whose downloads are redirected.

    Attributes:
        fault: Called with each path. Returns a status to answer with, "cut" to break off the reply, or None.
        signature: If set, the query that plain files need.
        sent: The name, start and size of every range of a file that was sent.
        authorised: The paths that were requested with a token.
        other_objects: Further entries for the listing of a bucket, like those of `tree`.
    """

    request_queue_size = 128

    def __init__(self, folder, page_size=1000):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.folder, self.page_size, self.endpoint = folder, page_size, f"http://127.0.0.1:{self.server_port}"
        self.fault, self.signature, self.has_ranges = lambda path: None, "", True
        self.sent, self.num_pages, self.num_failed = [], 0, 0
        self.authorised, self.other_objects = [], []
        self._tree = None

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    @property
    def num_bytes(self):
        return sum(size for *_, size in self.sent)

    def tree(self):
        if self._tree is None:
            paths = sorted(self.folder.rglob("*"))
            self._tree = [
                {
                    "type": "file" if path.is_file() else "directory",
                    "path": str(path.relative_to(self.folder)),
                    "size": path.stat().st_size,
                    "oid": _etag(path),
                }
                for path in paths
            ]
        return self._tree

    def use_as_hub(self, monkeypatch, cache):
        """Point this process's Hub clients at the server."""
        import datasets
        from huggingface_hub import HfFileSystem, constants

        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, self.endpoint)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", self.endpoint)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(cache / "hub"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", cache / "datasets")
        monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(datasets.config, "HF_ENDPOINT", self.endpoint)
        HfFileSystem.clear_instance_cache()

    def hub_variables(self, cache):
        """Return the variables that do the same for a child process."""
        offline = dict.fromkeys(("HF_HUB_OFFLINE", "HF_DATASETS_OFFLINE", "TRANSFORMERS_OFFLINE"), "0")
        return {"HF_ENDPOINT": self.endpoint, "HF_HOME": str(cache), "HF_HUB_DISABLE_TELEMETRY": "1", **offline}


def _etag(path):
    stat = path.stat()
    return hashlib.sha1(f"{stat.st_size} {stat.st_mtime_ns}".encode()).hexdigest()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        server, url = self.server, urlsplit(self.path)
        path, query = unquote(url.path), parse_qs(url.query)
        form = parse_qs(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode())
        if "Authorization" in self.headers:
            server.authorised.append(path)
        fault = server.fault(path)
        server.num_failed += bool(fault)
        if isinstance(fault, int):
            self.answer(fault)
        elif "list-type" in query:
            self.send_keys(query["prefix"][0])
        elif match := re.fullmatch(r"/(files|cdn)/(.*)", path):
            is_refused = match[1] == "files" and url.query != server.signature
            self.answer(403) if is_refused else self.send_file(match[2], is_cut=fault == "cut")
        elif f"/{DATASET}" not in path:
            self.answer(404, headers={"X-Error-Code": "RepoNotFound"})
        elif match := re.search(r"/resolve/[^/]+/(.*)", path):
            if "Range" in self.headers:
                self.answer(302, headers={"Location": f"{server.endpoint}/cdn/{url.path.split('/', 6)[6]}"})
            else:
                self.send_file(match[1])
        elif match := re.search(r"/tree/[^/]+/?(.*)", path):
            self.send_page(match[1], query, url)
        elif "/paths-info/" in path:
            self.answer(200, json.dumps([one for one in server.tree() if one["path"] in form["paths"]]).encode())
        else:
            self.answer(200, json.dumps({"id": DATASET, "sha": COMMIT}).encode())

    do_HEAD = do_POST = do_GET  # noqa: N815

    def send_keys(self, prefix):
        """Answer as S3 does for a listing of the bucket `files`."""
        files = [one for one in self.server.tree() if one["type"] == "file"] + self.server.other_objects
        entries = (
            f"<Contents><Key>{one['path']}</Key><Size>{one['size']}</Size><ETag>{one['oid']}</ETag>"
            "<LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
            for one in files
            if one["path"].startswith(prefix)
        )
        self.answer(200, f"<ListBucketResult>{''.join(entries)}</ListBucketResult>".encode())

    def send_page(self, folder, query, url):
        server, prefix = self.server, f"{folder}/".lstrip("/")
        entries = [one for one in server.tree() if one["path"].startswith(prefix)]
        if query.get("recursive", [""])[0].lower() != "true":
            entries = [one for one in entries if "/" not in one["path"].removeprefix(prefix)]
        start = int(query.get("cursor", ["0"])[0])
        end, headers = start + server.page_size, {}
        if end < len(entries):
            recursive = query.get("recursive", ["false"])[0]
            headers["Link"] = f'<{server.endpoint}{url.path}?recursive={recursive}&cursor={end}>; rel="next"'
        server.num_pages += 1
        self.answer(200, json.dumps(entries[start:end]).encode(), headers)

    def send_file(self, name, is_cut=False):
        path = self.server.folder / name
        if not path.is_file():
            self.answer(404, headers={"X-Error-Code": "EntryNotFound"})
            return
        size, headers = path.stat().st_size, {"ETag": f'"{_etag(path)}"', "Last-Modified": formatdate(0, usegmt=True)}
        span = self.server.has_ranges and re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        start, end = (int(span[1]), min(size, int(span[2]) + 1)) if span else (0, size)
        if span:
            headers["Content-Range"] = f"bytes {start}-{end - 1}/{size}"
        with path.open("rb") as file:
            file.seek(start)
            body = file.read(max(0, end - start))
        if self.command == "GET":
            self.server.sent.append((name, start, len(body)))
        self.answer((206 if body else 416) if span else 200, body, headers, is_cut)

    def answer(self, status, body=b"", headers=None, is_cut=False):
        with suppress(OSError):
            self.send_response_only(status)
            for name, value in {"X-Repo-Commit": COMMIT, "Content-Length": len(body), **(headers or {})}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else body[: len(body) // 2] if is_cut else body)
