"""Incremental reading of a log's events."""

import json

import pytest

from isles.ops.monitor.log_file import READ_BYTES
from isles.ops.monitor.logs import LogReader


def lines(*events):
    return "".join(json.dumps({"event": event}) + "\n" for event in events)


def events(reader, bytes_max=None):
    return [line["event"] for line in reader.read(bytes_max)]


def test_reader_follows_rotation_and_truncation(tmp_path):
    log = tmp_path / "broker.jsonl"
    reader = LogReader(log)
    log.write_text(lines("a") + '{"event": "unfinis')
    assert events(reader) == ["a"]
    log.rename(tmp_path / "broker.jsonl.1")
    assert events(reader) == []
    log.write_text(lines("b", "c", "d"))
    assert events(reader) == ["b", "c", "d"]
    log.write_text(lines("e"))
    assert events(reader) == ["e"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_byte_order_mark_and_crlf_are_accepted(tmp_path, encoding):
    (tmp_path / "log").write_text(lines("a", "b"), encoding=encoding, newline="\r\n")
    assert events(LogReader(tmp_path / "log")) == ["a", "b"]


def test_bounded_reads_lose_no_event(tmp_path):
    names = [str(number) for number in range(READ_BYTES // 12)]
    (tmp_path / "log").write_text(lines(*names))
    reader = LogReader(tmp_path / "log")
    first = events(reader, READ_BYTES)
    assert 0 < len(first) < len(names)
    assert first + events(reader, READ_BYTES) == names
