"""Read byte ranges of listed files from folders, buckets and web servers. A file that has changed is an error."""

import os
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

lazy from obstore.exceptions import BaseError, InvalidPathError, PreconditionError
lazy from obstore.store import GCSStore, S3Store

from isles.proto.config import s3
from isles.proto.config.credentials import without_secrets
from isles.workers.trainer.data.hub_retry import asked_seconds
from isles.workers.trainer.data.streaming.retry import SourceError, TemporaryError, changed, retrying
lazy from isles.workers.learner.private_names import httpx

REQUEST_SECONDS: Final = 60
TARGETS_MAX: Final = 4096
"""Remembered redirects of one source, at about a kilobyte each. A worker reads far fewer files at a time."""
TOKEN_REQUEST: Final = re.compile(r"/latest/api/token|/latest/meta-data/|/computeMetadata/")
"""Marks an error of the request in which obstore asks the machine for credentials."""
BUCKET_REMEDIES: Final = {
    "s3": "Check the bucket, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. For a public bucket, set "
    "AWS_SKIP_SIGNATURE=true.",
    "gs": "Check the bucket and GOOGLE_APPLICATION_CREDENTIALS. For a public bucket, set GOOGLE_SKIP_SIGNATURE=true.",
}


class File(NamedTuple):
    """A file as it was listed."""

    name: str
    """Relative to the source, with forward slashes."""
    size: int
    version: str
    """An ETag or content hash; for a local file, the time of its last change."""


class Store(ABC):
    """The files of one source. Thread-safe. `label` names it in messages, and holds no credentials."""

    def __init__(self, label: str) -> None:
        self.label = label

    def read(self, file: File, start: int, end: int) -> bytes:
        """Return a non-empty range of a file, retrying after temporary errors.

        Raises:
            SourceError: If the file has changed, or access is refused.
            UnreachableError: If temporary errors last.
        """

        def attempt() -> bytes:
            if len(data := self._read(file, start, end)) != end - start:
                raise TemporaryError(f"got {len(data):,} of {end - start:,} bytes")
            return data

        return retrying(attempt, self.place(file))

    def place(self, file: File) -> str:
        return f"{file.name} of {self.label}"

    def identity(self, file: File) -> Hashable:
        """Return a value that is equal for the same file in another source, whatever its relative name."""
        return file.name.rpartition("/")[2], file.size, file.version

    @abstractmethod
    def _read(self, file: File, start: int, end: int) -> bytes: ...


class FolderStore(Store):
    """Files on a local or network file system."""

    def __init__(self, label: str, root: Path) -> None:
        super().__init__(label)
        self.root = root

    def describe(self, path: Path) -> File:
        stat = path.stat()
        return File(os.path.relpath(path, self.root), stat.st_size, str(stat.st_mtime_ns))

    def identity(self, file: File) -> Hashable:
        return (self.root / file.name).resolve()

    def _read(self, file: File, start: int, end: int) -> bytes:
        try:
            with (self.root / file.name).open("rb") as opened:
                opened.seek(start)
                data, stat = opened.read(end - start), os.fstat(opened.fileno())
        except FileNotFoundError:
            raise changed(self.place(file)) from None
        except PermissionError:
            raise SourceError(f"Cannot read {self.place(file)}: permission denied. Check its permissions.") from None
        except OSError as error:
            raise TemporaryError(error.strerror or "read error") from None
        if (stat.st_size, str(stat.st_mtime_ns)) != (file.size, file.version):
            raise changed(self.place(file))
        return data


class BucketStore(Store):
    """Objects in S3 or Google Cloud Storage, below the folder `root`. Credentials come from the environment."""

    def __init__(self, label: str, scheme: str, bucket: str, root: str) -> None:
        super().__init__(label)
        self._scheme, self._root = scheme, root
        config = _s3_config(label) if scheme == "s3" else {}
        options: Any = {"timeout": timedelta(seconds=REQUEST_SECONDS)}
        if config.get("endpoint", "").startswith("http:") or (scheme == "gs" and _is_set("GOOGLE_ALLOW_HTTP")):
            options["allow_http"] = True
        kind: Any = S3Store if scheme == "s3" else GCSStore
        try:
            self._client = kind(bucket, client_options=options, retry_config={"max_retries": 0}, **config)
        except Exception as error:  # noqa: BLE001 - its text may quote a credentials file
            remedy = BUCKET_REMEDIES[scheme]
            raise SourceError(f"Cannot set up a client for {label} ({type(error).__name__}). {remedy}") from None

    def list(self, folder: str) -> list[File]:
        """List the objects below a folder. A failed page is requested again, without starting over."""
        files: list[File] = []

        def proceed() -> None:
            after = self._root + files[-1].name if files else None
            with self._errors(self.label):
                for page in self._client.list(self._root + folder or None, offset=after, chunk_size=1000):
                    files.extend(map(self._file, page))

        retrying(proceed, self.label, is_first_contact=True)
        return files

    def find(self, name: str) -> File | None:
        """Return the object with exactly this name, if there is one."""

        def head() -> File | None:
            with self._errors(self.label):
                try:
                    return self._file(self._client.head(self._root + name))
                except FileNotFoundError:
                    return None

        return retrying(head, self.label, is_first_contact=True)

    def _file(self, found: Mapping[str, Any]) -> File:
        return File(found["path"].removeprefix(self._root), found["size"], (found["e_tag"] or "").strip('"'))

    def _read(self, file: File, start: int, end: int) -> bytes:
        options = {"range": (start, end)} | ({"if_match": f'"{file.version}"'} if file.version else {})
        with self._errors(self.place(file)):
            try:
                reply = self._client.get(self._root + file.name, options=options)
            except PreconditionError, FileNotFoundError:
                raise changed(self.place(file)) from None
            found = self._file(reply.meta)  # not every server honours the condition
            if found.size != file.size or (file.version and found.version not in ("", file.version)):
                raise changed(self.place(file))
            return bytes(reply.bytes())

    @contextmanager
    def _errors(self, what: str) -> Iterator[None]:
        try:
            yield
        except InvalidPathError as error:  # one such key fails a whole listing
            raise SourceError(
                f"Cannot read {what}: {str(error).splitlines()[0]!r}. Rename or delete that object, or name a folder "
                "that does not contain it."
            ) from None
        except (BaseError, OSError) as error:
            cause = s3.cause_of(error)
            if s3.is_refusal(cause):
                raise SourceError(f"Cannot read {what} ({cause}). {BUCKET_REMEDIES[self._scheme]}") from None
            if TOKEN_REQUEST.search(str(error)):
                cause += "; no credentials are set, and the machine's role gave none"
            raise TemporaryError(cause, has_answered="status code: " in str(error)) from None


def _is_set(variable: str) -> bool:
    return os.environ.get(variable, "").lower() in ("1", "true", "yes", "on")


def _s3_config(label: str) -> dict[str, Any]:
    config = s3.client_settings()
    if s3.lacks_credentials(config) and not _is_set("AWS_SKIP_SIGNATURE"):
        raise SourceError(f"There are no credentials for {label}. {BUCKET_REMEDIES['s3']}")
    return config


class WebStore(Store):
    """Files on a server that supports range requests.

    Args:
        label: See `Store`.
        url_of: Returns the URL of a file's name.
        remedy: The advice when access is refused.
        headers: Sent with each request. httpx drops the authorisation on a redirect to another host.
        is_pinned: Whether the URLs name an immutable revision, so that versions need no check. The target of a
            redirect is then used for as long as it answers, since the Hub limits the requests that it redirects.
    """

    def __init__(
        self,
        label: str,
        url_of: Callable[[str], str],
        remedy: str,
        headers: Mapping[str, str] | None = None,
        *,
        is_pinned: bool = False,
    ) -> None:
        super().__init__(label)
        self._url_of, self._remedy, self._is_pinned = url_of, remedy, is_pinned
        self._httpx = httpx
        headers = {**(headers or {}), "Accept-Encoding": "identity"}
        self._client = httpx.Client(headers=headers, follow_redirects=True, timeout=REQUEST_SECONDS)
        self._targets: dict[str, Any] = {}
        """File name -> the last request of a redirect."""

    def describe(self, name: str) -> File:
        """Look up a file with a GET of one byte, since a presigned URL allows no HEAD."""
        request = partial(self._get, File(name, -1, ""), 0, 1)
        return retrying(request, self.place(File(name, 0, "")), is_first_contact=True)[0]

    def identity(self, file: File) -> Hashable:
        if self._is_pinned:
            return super().identity(file)
        # The version may be only a time, which different files of one size can share.
        return without_secrets(self._url_of(file.name)).partition("?")[0], file.size, file.version

    def _read(self, file: File, start: int, end: int) -> bytes:
        return self._get(file, start, end)[1]

    def _get(self, file: File, start: int, end: int) -> tuple[File, bytes]:
        try:
            with closing(self._open(file.name, f"bytes={start}-{end - 1}")) as reply:
                found = self._check(file, start, reply.status_code, reply.headers)
                return found, b"".join(reply.iter_raw()) if found.size else b""
        except (self._httpx.InvalidURL, self._httpx.UnsupportedProtocol, self._httpx.TooManyRedirects) as error:
            raise SourceError(f"Cannot read {self.place(file)} ({type(error).__name__}). Check the URL.") from None
        except self._httpx.HTTPError as error:
            raise TemporaryError(type(error).__name__, has_answered=False) from None

    def _open(self, name: str, span: str) -> Any:
        """Request a range, and return the reply before its body is read."""
        if (target := self._targets.get(name)) is not None:
            headers = {**target.headers, "range": span}  # not the client's, whose token is only for the first host
            request = self._httpx.Request("GET", target.url, headers=headers, extensions=target.extensions)
            with suppress(self._httpx.HTTPError):
                if (reply := self._client.send(request, stream=True)).status_code in (206, 429):
                    return reply
                reply.close()
            self._targets.pop(name, None)  # its signature may have expired
        request = self._client.build_request("GET", self._url_of(name), headers={"Range": span})
        reply = self._client.send(request, stream=True)
        if self._is_pinned and reply.history and reply.status_code == 206:
            if len(self._targets) >= TARGETS_MAX:
                self._targets.clear()
            self._targets[name] = reply.request
        elif self._is_pinned and reply.url.host != request.url.host and reply.status_code in (401, 403, 404):
            reply.close()  # the Hub has granted the file, so its storage is at fault
            raise TemporaryError(f"status {reply.status_code} from the Hub's storage")
        return reply

    def _check(self, file: File, start: int, status: int, headers: Mapping[str, str]) -> File:
        """Return the file that a reply describes, before its body is read. An unlisted `file` has the size -1."""
        what, is_listed = self.place(file), file.size >= 0
        if status in (408, 429) or status >= 500:
            raise TemporaryError(f"status {status}", asked_seconds=asked_seconds(headers))
        if is_listed and status in (404, 410, 416):
            raise changed(what)
        if not is_listed and (status == 416 or (status == 200 and headers.get("Content-Length") == "0")):
            return file._replace(size=0)
        if status >= 300:
            raise SourceError(f"Cannot read {what} (status {status}). {self._remedy}")
        span = re.fullmatch(r"bytes (\d+)-\d+/(\d+)", headers.get("Content-Range", ""))
        if status != 206 or span is None or int(span[1]) != start:
            raise SourceError(f"The server of {what} does not support range requests. Download the file first.")
        found = File(file.name, int(span[2]), headers.get("ETag") or headers.get("Last-Modified", ""))
        if is_listed and (found.size != file.size or not (self._is_pinned or found.version == file.version)):
            raise changed(what)
        return found
