"""Decode the text files that users edit."""

from isles.proto.errors import ConfigError


def decode_text(data: bytes, source: object) -> str:
    """Decode UTF-8, and drop a byte order mark. Raises ConfigError, which names `source` and shows no content."""
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{source}, line {line}: the text is not UTF-8. Save the file as UTF-8.") from None
