"""URLs of a PostgreSQL index and of S3 blobs. Neither their text form nor an error about them shows a credential."""

import re
from dataclasses import dataclass, field
from typing import Final, Self
from urllib.parse import SplitResult, quote, unquote, urlsplit

from isles.proto.errors import ConfigError

DEFAULT_SCHEMA: Final = "isles"
SCHEMA_PATTERN: Final = re.compile(r"(?!pg_)[A-Za-z0-9_][A-Za-z0-9_.-]{0,62}")
"""PostgreSQL truncates longer names, which could put two runs in one schema."""
_HOST: Final = r"(\[[0-9A-Fa-f:.]+\]|[\w.%-]*)(:\d{1,5})?"
_INDEX_FORM: Final = (
    "The index URL is not of the form postgresql://USER:PASSWORD@HOST:PORT/DATABASE?schema=NAME. Percent-encode "
    "special characters in the password, or put it in PGPASSWORD."
)
_BLOBS_FORM: Final = (
    "The blobs URL is not of the form s3://BUCKET/PREFIX?endpoint=https://HOST:PORT&region=NAME. Only the bucket is "
    "required. Put credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, not in the URL."
)


def is_url(text: str) -> bool:
    """Return whether the text was meant as a URL or connection string, and so must not be shown as a path."""
    return bool(re.search(r"://|^\s*(postgres(ql)?|s3):|\bpassword\s*=", text))


@dataclass(frozen=True)
class IndexUrl:
    """The PostgreSQL schema of one run."""

    database: str
    """The URL without password and parameters."""
    schema: str
    conninfo: str = field(repr=False)
    """The URL for libpq, with credentials."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a libpq URL that may have an additional `schema` parameter. Raises ConfigError."""
        parts, query = _split(text, ("postgresql", "postgres"), _INDEX_FORM)
        login, _, hosts = parts.netloc.rpartition("@")
        # An unescaped delimiter would turn part of a password into a host or database name, which messages show.
        if "@" in login + parts.path + parts.query or not re.fullmatch(rf"{_HOST}(,{_HOST})*", hosts):
            raise ConfigError(_INDEX_FORM)
        if re.search("[&=]", parts.path):
            raise ConfigError(_INDEX_FORM)
        schema = query.pop("schema", DEFAULT_SCHEMA)
        if not SCHEMA_PATTERN.fullmatch(schema):
            raise ConfigError(
                "The schema in the index URL is not a valid name. Use 1 to 63 letters, digits, '_', '-' or '.', and "
                "do not start with pg_."
            )
        user = login.partition(":")[0]
        database = f"postgresql://{user}{'@' if user else ''}{hosts}{parts.path}"
        return cls(database, schema, f"postgresql://{parts.netloc}{parts.path}{_query(query)}")

    def __str__(self) -> str:
        return self.database if self.schema == DEFAULT_SCHEMA else f"{self.database}?schema={self.schema}"


@dataclass(frozen=True)
class BlobsUrl:
    """A prefix in an S3 bucket. An empty endpoint or region is taken from the environment."""

    bucket: str
    prefix: str = ""
    endpoint: str = ""
    region: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `s3://BUCKET/PREFIX`, with optional `endpoint` and `region` parameters. Raises ConfigError."""
        parts, query = _split(text, ("s3",), _BLOBS_FORM)
        endpoint, region = query.pop("endpoint", "").rstrip("/"), query.pop("region", "")
        segments = [segment for segment in parts.path.split("/") if segment]
        if (
            query
            or not re.fullmatch(r"[A-Za-z0-9._-]+", parts.netloc)
            or not re.fullmatch(r"[A-Za-z0-9_-]*", region)
            or (endpoint and not is_endpoint(endpoint))
            or "@" in parts.path
            or {".", ".."}.intersection(segments)
        ):
            raise ConfigError(_BLOBS_FORM)
        return cls(parts.netloc, "/".join(segments), endpoint, region)

    def __str__(self) -> str:
        stated = {name: value for name, value in (("endpoint", self.endpoint), ("region", self.region)) if value}
        return f"s3://{self.bucket}/{self.prefix}".rstrip("/") + _query(stated)


def is_endpoint(text: str) -> bool:
    """Return whether the text is an HTTP URL without credentials or parameters."""
    return bool(re.fullmatch(rf"https?://(?=[\w\[]){_HOST}(/[\w./-]*)?", text))


def _split(text: str, schemes: tuple[str, ...], form: str) -> tuple[SplitResult, dict[str, str]]:
    text = text.removeprefix("\ufeff").strip()
    try:
        parts = urlsplit(text)
        pairs = [pair.split("=", 1) for pair in parts.query.split("&") if pair]
        query = {name: unquote(value) for name, value in pairs}
    except ValueError:
        raise ConfigError(form) from None
    if text.partition("://")[0] not in schemes or "#" in text or len(query) < len(pairs):
        raise ConfigError(form)
    return parts, query


def _query(values: dict[str, str]) -> str:
    pairs = [f"{name}={quote(value, safe=':/')}" for name, value in values.items()]
    return f"?{'&'.join(pairs)}" if pairs else ""
