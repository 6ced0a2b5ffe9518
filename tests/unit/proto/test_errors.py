"""Quoting of untrusted values in error messages."""

from __future__ import annotations

import pytest

from isles.proto.errors import place_of


@pytest.mark.parametrize(
    ("fault", "wanted"),
    [(("sync", 3, "codec"), "sync.3.codec"), (("two\nlines", "\x1b[31m"), r"two\nlines.\x1b[31m"), ((), "")],
)
def test_the_place_of_a_fault_is_one_line_whatever_its_keys_are(fault: tuple[int | str, ...], wanted: str) -> None:
    assert place_of(fault) == wanted


def test_a_key_of_any_length_leaves_room_for_the_sentence() -> None:
    assert place_of(["k" * 10_000, 0]) == f"{'k' * 64}.0"
