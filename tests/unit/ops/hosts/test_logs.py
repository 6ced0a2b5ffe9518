import json

import pytest

from isles.ops.hosts.agent import LogSpool
from isles.ops.hosts.host_list import Host
from isles.ops.hosts.logs import LogSink
from isles.ops.hosts.messages import LOG_BYTES_MAX, AgentReport, Cursor, Job
from isles.ops.run_dir import RunFolder
from isles.ops.tail.records import parse_record
from isles.proto.observability import rotation
from isles.workers.tracking.used_files import journal_in

HOST = Host("us", "gpu1")
JOB = Job(
    name="us-gpu1",
    command=[],
    is_script=False,
    config="",
    key="",
    variables={},
    directory="",
    num_ranks=2,
    orphan_seconds=0,
)


def make_folder(path):
    (path / "logs").mkdir(parents=True)
    return RunFolder(path)


@pytest.fixture
def folder(tmp_path):
    return make_folder(tmp_path / "run")


def record(**fields):
    return json.dumps(
        {"timestamp": "2030-01-01T00:00:00Z", "level": "info", "process": "broker", "event": "x", **fields}
    )


def receive(folder, texts, sink=None):
    sink = sink or LogSink(folder, HOST)
    cursor = Cursor(offsets={0: sink.cursor.offsets.get(0, 0) + 1})
    sink.append(AgentReport(start="", is_running=True, cursor=cursor, logs=texts), 1)
    return "".join(path.read_text() for path in sorted(folder.logs.iterdir()))


@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.parametrize(
    "line",
    [
        record(id="outer", learner="eu-0", source={"name": "outer"}),
        record(inner=json.loads(record(id="outer"))),
        f"outer | {record()}",
        f"x {record()}".replace("event", "\\u0065vent"),
        f"x\r{record()}",
    ],
)
def test_a_host_cannot_log_as_another_process(folder, number, line):
    records = filter(None, map(parse_record, receive(folder, {number: line}).splitlines()))
    assert {(one.name, one.subject, one.host) for one in records} <= {("us-gpu1", "us-gpu1", "gpu1")}


def test_a_host_cannot_announce_the_end_of_the_run(folder):
    assert receive(folder, {0: record(event="run.finished"), 1: record(event="child.started")}) == ""


def test_control_codes_are_escaped(folder):
    text = receive(
        folder, {0: record(text="\x1b]0;title\x07", items=[{"\x9b": "\n"}]), 1: "\x1b[31mred\x1b]52;\x07é\n"}
    )
    output, line = text.splitlines()
    assert output == "red\\x1b]52;\\x07é"
    assert (json.loads(line)["text"], json.loads(line)["items"]) == ("\\x1b]0;title\\x07", [{"\\x9b": "\\n"}])


def test_a_host_writes_only_the_files_of_its_ranks_and_only_so_much(folder, monkeypatch):
    monkeypatch.setattr(rotation, "PART_BYTES", 10)
    sink = LogSink(folder, HOST)
    for _ in range(20):
        text = receive(folder, {1: "0123456789", 2: "a rank that it does not have"}, sink)
    assert all(path.name.startswith("us-gpu1.err") for path in folder.logs.iterdir())
    assert text == "0123456789\n" * rotation.PARTS_KEPT


@pytest.mark.parametrize("lines_per_transfer", [1, 2, 10])
def test_each_line_arrives_once_while_the_host_rotates(folder, monkeypatch, lines_per_transfer):
    monkeypatch.setattr(rotation, "PART_BYTES", 10)
    spool, cursor, received = LogSpool(folder), Cursor(), ""
    lines = [f"{number:03}\n" for number in range(40)]
    for count, line in enumerate(lines, 1):
        rotation.append(folder.log(JOB.name), line.encode())
        while count % lines_per_transfer == 0 and (found := spool.read(JOB, cursor, is_final=False))[0]:
            received, cursor = received + found[0][0], found[1]
    assert received == "".join(lines)


def test_each_line_arrives_once_through_restarts_and_a_wiped_host(folder, tmp_path):
    def transfer(remote, **options):
        sink = LogSink(folder, HOST)
        texts, cursor = LogSpool(remote).read(JOB, sink.cursor, **{"is_final": False, **options})
        assert sum(map(len, texts.values())) <= LOG_BYTES_MAX
        sink.append(AgentReport(start="", is_running=True, cursor=cursor, logs=texts), 2)
        return folder.errors("us-gpu1.rank1").read_text()

    remote, wiped = make_folder(tmp_path / "a"), make_folder(tmp_path / "b")
    remote.errors("us-gpu1.rank1").write_text("one\ntw")
    remote.errors("us-gpu1").write_text("x" * 2 * LOG_BYTES_MAX)
    assert transfer(remote) == transfer(remote) == "one\n"
    assert transfer(remote, is_final=True) == "one\ntw\n"
    wiped.errors("us-gpu1.rank1").write_text("a longer first line\n")
    assert transfer(wiped) == "one\ntw\na longer first line\n"


def test_a_scripts_journal_arrives_without_anything_else_in_it(folder, tmp_path):
    remote, job = make_folder(tmp_path / "a"), JOB.model_copy(update={"is_script": True})
    journal_in(remote.logs).write_text('["train.py", "ab"]\n\x1b[2J\n[1, 2]\n')
    texts, cursor = LogSpool(remote).read(job, Cursor(), is_final=False)
    LogSink(folder, HOST).append(AgentReport(start="", is_running=True, cursor=cursor, logs=texts), 2)
    assert journal_in(folder.logs).read_text() == '["train.py", "ab"]\n'
