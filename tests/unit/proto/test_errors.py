"""Quoting of untrusted values in error messages."""

import pytest

from isles.proto.errors import place_of


@pytest.mark.parametrize(
    ("fault", "wanted"),
    [(("sync", 3, "codec"), "sync.3.codec"), (("two\nlines", "\x1b[31m"), r"two\nlines.\x1b[31m"), ((), "")],
)
def test_an_error_location_is_one_line(fault: tuple[int | str, ...], wanted: str) -> None:
    assert place_of(fault) == wanted


def test_a_long_key_is_truncated() -> None:
    assert place_of(["k" * 10_000, 0]) == f"{'k' * 64}.0"
