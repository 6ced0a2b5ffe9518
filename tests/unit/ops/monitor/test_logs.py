"""Incremental reading of a log's events."""

import json

import pytest

from isles.ops.monitor.log_file import READ_BYTES
from isles.ops.monitor.logs import LogReader
from isles.ops.run_dir import RunFolder
from isles.proto.observability import rotation
from isles.proto.observability.logs import make_logger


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


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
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


@pytest.mark.parametrize("lines_per_read", [1, 4, 10])
def test_reader_gets_each_line_of_a_rotating_log_once(tmp_path, monkeypatch, lines_per_read):
    monkeypatch.setattr(rotation, "PART_BYTES", 600)
    log, found = tmp_path / "us-0.jsonl", []
    ranks = [make_logger("worker", "us-0", file=log) for _ in range(2)]
    for _ in range(9):
        ranks[0].info("old")
    reader = LogReader(log, skips_existing=True)
    for number in range(1, 61):
        ranks[number % 2].info(str(number))
        while number % lines_per_read == 0 and (new := events(reader, 1)):
            found += new
    assert found == [str(number) for number in range(1, 61)]
    assert len(list(tmp_path.iterdir())) == rotation.PARTS_KEPT + 1
    kept = events(LogReader(log))
    assert 10 < len(kept) < 30
    assert kept == found[-len(kept) :]


def test_output_rotates_under_a_process_that_keeps_it_open(tmp_path, monkeypatch):
    monkeypatch.setattr(rotation, "PART_BYTES", 20)
    folder = RunFolder(tmp_path)
    folder.logs.mkdir()
    path, found = folder.errors("us-0"), []
    reader = LogReader(path)
    with path.open("ab", buffering=0) as output:
        for character in lines(*"abcdefghijkl"):
            output.write(character.encode())
            rotation.rotate_output(path)
            found += events(reader)
    assert found == list("abcdefghijkl")
    assert [part.stat().st_size for part in sorted(folder.logs.iterdir())] == [0, 20, 20, 20, 20]
    assert folder.last_output("us-0") == '{"event": "l"}'


def test_rotation_leaves_links_and_the_files_of_logrotate_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(rotation, "PART_BYTES", 1)
    (tmp_path / "link").symlink_to(tmp_path / "log.1")
    for name in "abcdefg":
        rotation.append(tmp_path / "link", lines(name).encode())
        rotation.append(tmp_path / "log", lines(name).encode())
    assert events(LogReader(tmp_path / "log.1")) == list("abcdefg")
    assert events(LogReader(tmp_path / "log")) == list("defg")
