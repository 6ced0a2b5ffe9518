"""Collection of audit evidence from logs and the store, including missing sources."""

import json
import tracemalloc
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from isles.ops.audit.collect import _replayed, logged, logged_in
from isles.ops.audit.invariants import Evidence, HeldVersion, RelayEntry, VersionEntry, check
from isles.ops.chaos.report import damaged_before, read_logs
from isles.ops.cli.check import read_lines
from isles.ops.monitor.logs import LogReader, parse, unix_of
from isles.ops.run_dir import RunFolder, State
from isles.outer.replay import Difference, Replayed
from isles.proto.errors import UsageError
from isles.proto.observability import rotation
from isles.proto.run.ids import ContributionId

ACCEPTED = {
    "event": "contribution.accepted", "learner": "us-0", "fragment": 1, "number": 7, "incarnation": "ab" * 8,
}  # fmt: skip


@pytest.fixture
def folder(tmp_path: Path) -> RunFolder:
    (tmp_path / "logs").mkdir()
    return RunFolder(tmp_path)


def write_log(folder: RunFolder, process: str, *lines: Mapping[str, Any]) -> None:
    with folder.log(process).open("a", encoding="utf-8") as file:
        file.writelines(json.dumps(line) + "\n" for line in lines)


def test_a_log_is_read_as_it_grows_and_only_in_whole_lines(folder: RunFolder) -> None:
    reader = LogReader(folder.log("broker"))
    assert reader.read() == []
    write_log(folder, "broker", {"event": "a"})
    with folder.log("broker").open("a", encoding="utf-8") as file:
        file.write('{"event": "b"')
        file.flush()
        assert [line["event"] for line in reader.read()] == ["a"]
        file.write("}\n")
    assert [line["event"] for line in reader.read()] == ["b"]
    assert reader.read() == []


def test_truncated_last_line_is_skipped() -> None:
    assert parse(b'{"event": "round.comm') is None
    assert parse(b"Killed") is None
    assert parse(b"[1]") is None
    assert parse(b'{"event": "a"}') == {"event": "a"}


def test_line_after_a_truncated_one_is_read() -> None:
    found = parse(b'{"timestamp": "1", "event": "lost", "te{"timestamp": "2", "event": "kept"}')
    assert found == {"timestamp": "2", "event": "kept"}
    assert parse(b'{"timestamp": "1", "ev{"timestamp": "2", "even') is None


def test_the_time_of_a_line_is_read_or_zero() -> None:
    assert unix_of({"timestamp": "2026-12-01T04:00:00.500000Z"}) == 1796097600.5
    assert unix_of({"timestamp": "noon"}) == unix_of({}) == 0.0


def test_logs_give_contributions_commits_starts_and_applied_versions(folder: RunFolder) -> None:
    write_log(folder, "broker", ACCEPTED, {"event": "round.committed", "fragment": 1, "version": 3, "epoch": 2})
    child = {"event": "child.started", "child": "us-0", "pid": 1}
    write_log(folder, "up", {"event": "process.started"}, child, child, {"event": "run.finished"})
    applied = {"event": "version.applied", "learner": "us-0", "fragment": 1, "version": 3}
    joined = {"event": "learner.joined", "learner": "us-0", "versions": {"0": 5, "1": 4}}
    progressed = {"event": "learner.progressed", "learner": "us-0", "versions": [5, 6]}
    began = {"event": "process.started"}
    write_log(folder, "us-0", began, applied, joined, progressed, applied, began, progressed)
    found = logged(folder)
    assert list(found["accepted"]) == [ContributionId("us-0", 1, "ab" * 8, 7)]
    assert list(found["commits"]) == [(1, 3, 2)]
    assert (found["starts"], found["num_up_starts"], found["has_ended_in_order"]) == ({"us-0": 2}, 1, True)
    assert list(found["held"]) == [
        HeldVersion("us-0", 1, 1, 3, is_joining=True),
        *(HeldVersion("us-0", 1, 0, 5), HeldVersion("us-0", 1, 1, 4)),
        *(HeldVersion("us-0", 1, 0, 5), HeldVersion("us-0", 1, 1, 6)),
        HeldVersion("us-0", 1, 1, 3),
        *(HeldVersion("us-0", 2, 0, 5), HeldVersion("us-0", 2, 1, 6)),
    ]
    assert found["missing"] == {}


def test_damaged_lines_are_skipped(folder: RunFolder) -> None:
    write_log(folder, "broker", ACCEPTED, {**ACCEPTED, "number": "seven"}, {"event": "contribution.accepted"})
    write_log(
        folder, "broker", {"event": "round.committed"}, {"event": "round.committed", "fragment": [], "version": 1}
    )
    write_log(folder, "us-0", {"event": "learner.joined", "versions": {"a": 1}}, {"event": "version.applied"})
    write_log(
        folder, "us-0", {"event": "learner.progressed", "versions": ["x"]}, {"event": "learner.joined", "versions": 3}
    )
    found = logged(folder)
    assert list(found["accepted"]) == [ContributionId("us-0", 1, "ab" * 8, 7)]
    assert list(found["commits"]) == list(found["held"]) == []


def test_combined_log_is_split_by_process() -> None:
    def joined(learner: str, *versions: int) -> dict[str, Any]:
        held = {str(fragment): version for fragment, version in enumerate(versions)}
        return {"event": "learner.joined", "process": "worker", "learner": learner, "versions": held}

    progressed = {"event": "learner.progressed", "process": "worker", "learner": "us-0", "versions": [5]}
    applied = {"event": "version.applied", "process": "worker", "learner": "us-0", "fragment": 0, "version": 1}
    committed = {"event": "round.committed", "process": "broker", "fragment": 1, "version": 3, "epoch": 2}
    lines = [joined("us-0", 4), {**ACCEPTED, "process": "broker"}, joined("eu-0", 3), progressed, applied, committed]
    found = logged_in([*lines, joined("us-0", 6)])
    assert list(found["accepted"]) == [ContributionId("us-0", 1, "ab" * 8, 7)]
    assert list(found["commits"]) == [(1, 3, 2)]
    assert list(found["held"]) == [
        *(HeldVersion("us-0", 0, 0, 4), HeldVersion("eu-0", 0, 0, 3)),
        *(HeldVersion("us-0", 0, 0, 5), HeldVersion("us-0", 1, 0, 6)),
    ]
    assert "no lines of a broker" in logged_in([progressed])["missing"]["the broker's log"]


def test_unreadable_log_is_an_error_and_foreign_lines_are_skipped(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"the log .*nothing cannot be read"):
        list(read_lines(tmp_path / "nothing"))
    (tmp_path / "log").write_text('Traceback\n{"event": "a"}\n[1]\n', encoding="utf-8")
    assert list(read_lines(tmp_path / "log")) == [{"event": "a"}]


def test_missing_evidence_is_named(folder: RunFolder) -> None:
    write_log(folder, "us-0", {"event": "process.started"})
    found = logged(folder)
    assert found["accepted"] is found["commits"] is found["starts"] is None
    assert list(found["held"]) == []
    assert "broker.jsonl is missing" in found["missing"]["the broker's log"]


def test_lines_of_all_processes_get_their_times(folder: RunFolder) -> None:
    write_log(folder, "us-0", {"event": "a", "timestamp": "1970-01-01T00:00:05Z"})
    assert read_logs(folder) == {"us-0": [{"event": "a", "timestamp": "1970-01-01T00:00:05Z", "unix": 5.0}]}


def test_injected_damage_is_read_from_an_earlier_report(folder: RunFolder) -> None:
    assert damaged_before(folder) == []
    (folder.path / "chaos.json").write_text('{"damaged_on_purpose": ["' + "a" * 64 + '"]}', encoding="utf-8")
    assert damaged_before(folder) == ["a" * 64]
    (folder.path / "chaos.json").write_text("[]", encoding="utf-8")
    assert damaged_before(folder) == []


def test_restart_counts_are_read_before_the_log(folder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    """A restart between the two reads is then logged but not yet counted, which the audit accepts."""
    child = {"event": "child.started", "child": "us-0", "pid": 1}
    write_log(folder, "up", {"event": "process.started"}, child)
    read = LogReader.stream

    def read_late(reader: LogReader) -> list[Any]:
        found = list(read(reader))
        folder.write_state(State(restarts={"us-0": 1}))
        return found

    monkeypatch.setattr(LogReader, "stream", read_late)
    found = logged(folder)
    assert (found["starts"], found["restarts_counted"]) == ({"us-0": 1}, {})


@pytest.mark.parametrize(("kind", "is_outrun"), [("differs", False), ("unreadable", False), ("outrun", True)])
def test_pruned_history_is_distinguished_from_a_mismatch(kind: Any, is_outrun: bool) -> None:
    fact = _replayed(Replayed(1, 4, 6, Difference(7, kind, "why")))
    assert (fact.fragment, fact.first, fact.last, fact.difference) == (1, 5, 6, "why")
    assert fact.is_outrun is is_outrun


def test_relay_logs_give_received_and_forwarded_contributions(folder: RunFolder) -> None:
    assert logged(folder)["relayed"] == ()
    write_log(folder, "relay-us", {"event": "relay.started", "id": "relay-us"})
    found = logged(folder)
    assert (found["relayed"], "debug" in found["missing"]["relays"]) == (None, True)
    taken = {**ACCEPTED, "event": "contribution.kept", "id": "relay-us"}
    write_log(folder, "relay-us", taken, {**taken, "event": "contribution.forwarded", "answer": "accepted"})
    name = ContributionId("us-0", 1, "ab" * 8, 7)
    assert logged(folder)["relayed"] == (RelayEntry("relay-us", name), RelayEntry("relay-us", name, "accepted"))


def versions_up_to(last):
    yield VersionEntry(0, 0, 0)
    for number in range(1, last + 1):
        yield VersionEntry(number, 0, number, ((ContributionId("us-0", 1, "ab" * 8, number), 1),))


def test_rotated_logs_are_checked_as_far_as_they_go(folder, monkeypatch):
    monkeypatch.setattr(rotation, "PART_BYTES", 1)
    for number in range(1, 11):
        rotation.append(folder.log("broker"), json.dumps({**ACCEPTED, "number": number}).encode() + b"\n")
        event = "process.started" if number in (1, 9) else "child.started"
        rotation.append(folder.log("up"), json.dumps({"event": event, "child": "us-0"}).encode() + b"\n")
    folder.write_state(State(restarts={"us-0": 6}))

    def findings(last):
        evidence = Evidence({1: versions_up_to(last)}, rows=(), **logged(folder))
        return {finding.text: finding.verdict for finding in check(evidence)}

    text = "of 4 accepted: 4 merged, 0 rejected, 0 pending; earlier ones have been rotated out of the log"
    assert findings(10)[text] == "holds"
    assert findings(10)[f"rotation has deleted the start of {folder.log('up')}"] == "unknown"
    assert findings(9)["us-0/1/abababab/10 was accepted and then lost"] == "broken"
    assert [line["number"] for line in read_lines(folder.log("broker"))] == [7, 8, 9, 10]


def test_late_lines_of_a_replaced_broker_come_before_those_of_its_successor():
    commit = {"event": "round.committed", "process": "broker", "fragment": 0, "epoch": 1}
    lines = [{**commit, "version": version, "broker_epoch": epoch} for version, epoch in ((1, 1), (3, 2), (2, 1))]
    assert [version for _, version, _ in logged_in(lines)["commits"]] == [1, 2, 3]


@pytest.mark.long
def test_memory_of_a_check_does_not_grow_with_the_log():
    def lines(num_rounds):
        for number in range(1, num_rounds + 1):
            yield {**ACCEPTED, "process": "broker", "number": number}
            yield {"event": "round.committed", "process": "broker", "fragment": 1, "version": number, "epoch": 0}
            yield {"event": "learner.progressed", "learner": "us-0", "versions": [number]}

    def peak_bytes(num_rounds):
        tracemalloc.start()
        try:
            findings = check(Evidence({1: versions_up_to(num_rounds)}, **logged_in(lines(num_rounds))))
            assert any(f"{num_rounds} merged" in finding.text for finding in findings)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(2500) < peak_bytes(500) + 100_000
