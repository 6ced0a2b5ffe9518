"""Store URLs never show their credentials, even when they are malformed."""

import pytest

from isles.brokers.store.places import parse_place
from isles.brokers.store.urls import BlobsUrl, IndexUrl
from isles.proto.errors import ConfigError


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("\ufeffpostgres://me:hunter2@db/runs \r\n", "postgresql://me@db/runs"),
        ("postgresql://db/runs?password=hunter2&schema=Run-1", "postgresql://db/runs?schema=Run-1"),
        ("postgresql://me:hunter2%40@a:1,b:2/runs?sslmode=require", "postgresql://me@a:1,b:2/runs"),
        ("postgresql://me:hunter2@[::1]:5/runs", "postgresql://me@[::1]:5/runs"),
    ],
)
def test_only_libpq_gets_the_password(text, shown):
    url = IndexUrl.parse(text)
    assert str(url) == shown
    assert "hunter2" not in repr(url)
    assert "hunter2" in url.conninfo
    assert "schema" not in url.conninfo


@pytest.mark.parametrize("parse", [parse_place, BlobsUrl.parse])
@pytest.mark.parametrize(
    "text",
    [
        *(f"postgresql://me:12{sign}hunter2@db/runs" for sign in "/@#?["),
        *(f"postgresql://me:hunter2@db/runs?schema={name}" for name in ("", "a%22b", "pg_a", "a" * 64, "a&schema=b")),
        "postgresql://me:hunter2/runs",
        "postgresql:/me:hunter2@db/runs",
        "postgresql://db/runs&password=hunter2",
        "mysql://me:hunter2@db/runs",
        "host=db password=hunter2",
        "s3://key:hunter2@bucket/run",
        "s3://bucket/run?secret=hunter2",
        "s3://bucket/run?endpoint=http://key:hunter2@host",
        "s3://bucket/../run",
    ],
)
def test_a_malformed_url_is_refused_without_being_quoted(parse, text):
    with pytest.raises(ConfigError) as caught:
        parse(text)
    assert "hunter2" not in str(caught.value)


def test_a_blobs_url_is_normalised_and_survives_being_stored():
    url = BlobsUrl.parse("s3://bucket//a/b/?region=eu-1&endpoint=http://[::1]:9/\n")
    assert url == BlobsUrl("bucket", "a/b", "http://[::1]:9", "eu-1") == BlobsUrl.parse(str(url))
