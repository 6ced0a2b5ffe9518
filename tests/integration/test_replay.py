"""A run with kills is replayed bit for bit, and damage to its version history is detected and named."""

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import msgpack
import pytest

pytestmark = [pytest.mark.long, pytest.mark.timeout(480)]


@pytest.mark.soak
def test_replay_is_bit_equal_after_kills_and_names_damage(small_run: Any) -> None:
    process = small_run.begin("--workers=us=1,eu=1", "--no-evaluator", "--rounds=100000", "--keep-history")
    small_run.wait_for_rounds(process, "us-0", "eu-0")
    for victim in ("us-0", "outer", "broker"):
        small_run.kill_and_await_restart(process, victim)
        small_run.wait_for_rounds(process, "us-0", "eu-0")
    small_run.wait_for(process, lambda: small_run.count("broker", "round.committed") > 28, "round 29")
    live = small_run.ask("replay", small_run.run_dir)
    assert live["is_bit_equal"]
    assert sum(one["num_versions"] for one in live["fragments"]) >= 20
    assert small_run.isles("finish", small_run.run_dir).returncode == 0
    rounds = small_run.finish(process)["rounds_committed"]

    replayed = small_run.ask("replay", small_run.run_dir)
    assert replayed["is_bit_equal"]
    assert sum(one["num_versions"] for one in replayed["fragments"]) == rounds
    history = small_run.ask("history", small_run.run_dir)
    assert sum(len(one["versions"]) - 1 for one in history["fragments"]) == rounds
    assert all(one["is_on_tape"] for fragment in history["fragments"] for one in fragment["versions"])
    check_damage(small_run)


def check_damage(run: Any) -> None:
    index = run.store / "index.sqlite"
    info, inputs = entry(index, fragment=0, version=3)
    payload = run.store / "blobs" / msgpack.unpackb(inputs, strict_map_key=False)[0]["digest"]
    update = run.store / "blobs" / msgpack.unpackb(info, strict_map_key=False)["update"]["digest"]
    with flipped_byte(payload):
        found = unreadable(run)
        assert re.search(r"the payload of (us|eu)-\d's contribution \d+ cannot be read: .* damaged", found)
    with flipped_byte(update):
        assert "its update cannot be read" in unreadable(run)
    with changed_entry(index, "ingredients", inputs, flipped_weight(inputs)):
        assert "its merge record differs from the committed one" in differing(run)
    with changed_entry(index, "info", info, b"\xc1" + info[1:]):
        result = run.isles("replay", run.run_dir)
        assert result.returncode == 6
        assert "version 3 of fragment 0 in the index" in result.stdout
    assert run.isles("replay", run.run_dir).returncode == 0


def unreadable(run: Any) -> str:
    """Return the replay's report on fragment 0, which must have unreadable data."""
    return replay_failure(run, 6, "cannot be recomputed")


def differing(run: Any) -> str:
    """Return the replay's report on fragment 0, which must differ from the commit."""
    return replay_failure(run, 1, "differs")


def replay_failure(run: Any, code: int, words: str) -> str:
    """Check that the replay fails at version 3 of fragment 0 only, and return that line."""
    result = run.isles("replay", run.run_dir)
    assert result.returncode == code, result.stderr
    first, second = result.stdout.splitlines()
    assert f"fragment 0: versions 1..2 are bit-equal, version 3 {words}: " in first
    assert second.endswith("recomputed, bit-equal")
    return str(first)


def entry(index: Path, *, fragment: int, version: int) -> tuple[bytes, bytes]:
    with closing(sqlite3.connect(index)) as database:
        sql = "SELECT info, ingredients FROM versions WHERE fragment = ? AND version = ?"
        info, inputs = database.execute(sql, (fragment, version)).fetchone()
    return info, inputs


def flipped_weight(inputs: bytes) -> bytes:
    """Flip one bit of a weight in the packed merge inputs."""
    position = inputs.index(b"weight") + len("weight") + 3
    return inputs[:position] + bytes([inputs[position] ^ 1]) + inputs[position + 1 :]


@contextmanager
def flipped_byte(path: Path) -> Iterator[None]:
    data = path.read_bytes()
    middle = len(data) // 2
    path.write_bytes(data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :])
    yield
    path.write_bytes(data)


@contextmanager
def changed_entry(index: Path, column: str, before: bytes, after: bytes) -> Iterator[None]:
    def put(value: bytes) -> None:
        with closing(sqlite3.connect(index)) as database, database:
            database.execute(f"UPDATE versions SET {column} = ? WHERE fragment = 0 AND version = 3", (value,))

    put(after)
    yield
    put(before)
