"""The S3 objects of one store, below `PREFIX/STORE_ID/`. The random ID keeps runs with the same prefix apart."""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple

from obstore.exceptions import BaseError
from obstore.store import S3Store

from isles.brokers.store.errors import BucketRefusedError, BucketUnavailableError
from isles.brokers.store.urls import BlobsUrl, is_endpoint
from isles.proto.config import s3
from isles.proto.errors import ConfigError

MARKER: Final = "isles-store"
"""An object that even an empty store has. Without any, "not found" means a wrong server, not a lost blob."""
BLOB_OBJECT: Final = re.compile(r"[0-9a-f]{64}\.(?P<epoch>[0-9]+)\.[0-9a-f]{16}")
PART_BYTES: Final = 8 << 20
"""Bytes per request, so that a request fits in obstore's 30 s timeout at 300 kB/s."""
PARTS_MAX: Final = 9000
"""Parts per object. S3 allows 10,000."""
PARTS_AT_ONCE: Final = 4
"""Concurrent requests per upload, each of which holds a part in memory."""


class Listed(NamedTuple):
    size_bytes: int
    unix: float


class BlobObject(NamedTuple):
    name: str
    epoch: int
    size_bytes: int
    unix: float


def epoch_of(name: str) -> int:
    """Return the epoch of the broker that wrote a blob's object."""
    return int(name.split(".")[1])


def blob_objects(listing: Mapping[str, Listed]) -> list[BlobObject]:
    """Select the objects that brokers wrote for blobs."""
    return [BlobObject(name, epoch_of(name), *one) for name, one in listing.items() if BLOB_OBJECT.fullmatch(name)]


class Bucket:
    """Thread-safe S3 requests. They raise BucketUnavailableError or BucketRefusedError."""

    def __init__(self, url: BlobsUrl, store_id: str) -> None:
        self.url = url
        self.store_id = store_id
        self.own_epoch: int | None = None
        self._prefix = f"{url.prefix}/{store_id}".lstrip("/")

    @cached_property
    def _store(self) -> S3Store:
        """The client, made on first use so that reading only the index needs no credentials."""
        config = client_config(self.url)
        return S3Store(
            self.url.bucket,
            prefix=self._prefix,
            client_options={"allow_http": config.get("endpoint", "").startswith("http:")},
            retry_config={"max_retries": 2, "retry_timeout": timedelta(seconds=5)},
            **config,
        )

    def mark(self) -> None:
        self.put_bytes(MARKER, b"The objects in this folder belong to one isles run.\n")

    def check(self) -> None:
        """Raise BucketRefusedError unless this is the store's bucket.

        Without the marker, any object below the store's random ID proves that, except this process's own uploads.
        """
        if self.get(MARKER) is not None:
            return
        own = f".{self.own_epoch}."
        with self._errors():
            if any(own not in one["path"] for page in self._store.list(chunk_size=1000) for one in page):
                return
        raise BucketRefusedError(
            f"{self.url} does not hold the blobs of this run: it has nothing below {self.store_id}/. Check the bucket "
            "and the endpoint. If an expiry rule has removed every object, restore the run from a copy."
        )

    def get(self, name: str) -> bytes | None:
        """Read a small object, or return None if it does not exist."""
        with self._errors(), suppress(FileNotFoundError):
            return bytes(self._store.get(name).bytes())
        return None

    def put_bytes(self, name: str, data: bytes) -> None:
        with self._errors():
            self._store.put(name, data)

    def put(self, name: str, path: Path, size_bytes: int) -> None:
        part_bytes = max(PART_BYTES, size_bytes // PARTS_MAX)
        with self._errors():
            self._store.put(name, path, chunk_size=part_bytes, max_concurrency=PARTS_AT_ONCE)

    def read(self, name: str, offset: int, num_bytes: int) -> bytes | None:
        """Read part of an object. Return fewer bytes if it ends early, and None if it does not exist."""
        with self._errors(), suppress(FileNotFoundError):
            try:
                return bytes(self._store.get_range(name, start=offset, length=max(1, num_bytes)))[:num_bytes]
            except BaseError:
                if self._store.head(name)["size"] > offset:
                    raise
                return b""
        self.check()
        return None

    def delete(self, names: Sequence[str]) -> None:
        with self._errors(), suppress(FileNotFoundError):
            self._store.delete(names)

    def listing(self, folder: str | None = None) -> dict[str, Listed]:
        """List all objects by name, or those in a folder."""
        with self._errors():
            found = (one for page in self._store.list(folder, chunk_size=1000) for one in page)
            return {one["path"]: Listed(one["size"], one["last_modified"].timestamp()) for one in found}

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError) as error:
            raise self._translate(s3.cause_of(error)) from None

    def _translate(self, cause: str) -> BucketRefusedError | BucketUnavailableError:
        failure: BucketRefusedError | BucketUnavailableError
        if s3.is_refusal(cause):
            remedy = (
                "Renew the credentials and restart the broker, or give it an AWS role, whose credentials are renewed."
                if "Expired" in cause
                else "Check that the bucket exists, its region, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."
            )
            failure = BucketRefusedError(f"S3 refused a request for {self.url} ({cause}). {remedy}")
        else:
            text = f"The blob store {self.url} is unavailable ({cause}). Check the server and the network."
            failure = BucketUnavailableError(text)
        failure.cause = cause
        return failure


def client_config(url: BlobsUrl) -> dict[str, Any]:
    """Return obstore's settings from the URL and the environment. Raises ConfigError if they cannot work."""
    config = s3.client_settings(url.endpoint, url.region)
    if "endpoint" in config and not is_endpoint(config["endpoint"]):
        raise ConfigError("AWS_ENDPOINT_URL is not of the form https://HOST:PORT. Correct it or unset it.")
    if s3.lacks_credentials(config):
        raise ConfigError(f"There are no credentials for {url}. Set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.")
    return config
