"""`isles tail` on pipes, files and run folders, and the `source` key that it reads."""

import json
import time
from datetime import UTC, datetime
from itertools import takewhile

import pytest

from isles.ops.cli.main import run
from isles.ops.tail.folding import COUNTED, ROUTINE
from isles.ops.tail.inputs import read_files
from isles.proto.observability.events import EVENTS
from isles.proto.observability.logs import ListLogger, identify, make_logger

START = time.time() - 100_000


def line(seconds, event, name="broker", home="local", level="info", host="a", **fields):
    stamp = datetime.fromtimestamp(START + seconds, UTC).isoformat()
    source = {"name": name, "region": home, "run": "demo", "host": host}
    header = {"timestamp": stamp, "level": level, "process": "worker", "id": "worker", "event": event}
    return json.dumps({**header, "source": source, **fields}) + "\n"


LOG = "".join(
    [
        line(0, "client.joined", role="worker", id="eu-0", region="eu", incarnation="ab12"),
        line(1, "learner.joined", "us-0", "us", learner="us-0"),
        line(2, "learner.progressed", "us-0", "us", learner="us-0", loss=2.0, progress=0.25),
        line(3, "learner.progressed", "eu-0", "eu", learner="eu-0", loss=3.0, progress=0.5),
        line(4, "round.committed", fragment=0),
        line(4, "round.merged", "outer", fragment=0),
        line(20, "learner.expired", level="warning", learner="eu-0", silent_seconds=10.2),
    ]
)
JOINED = "broker client.joined id=eu-0 role=worker region=eu"
EXPIRED = "WARN broker learner.expired learner=eu-0 silent_seconds=10s"
SHOWN = [JOINED, "us-0 learner.joined", "4 routine events 50.0 % done, training loss 2.5, 1 round", EXPIRED]


@pytest.fixture
def tail(tmp_path, monkeypatch, capsys):
    """Run the command with this standard input, and return its lines without times and padding."""

    def call(data, *flags):
        (tmp_path / "input").write_bytes(data.encode() if isinstance(data, str) else data)
        with (tmp_path / "input").open() as file:
            monkeypatch.setattr("sys.stdin", file)
            assert run(["tail", *flags]) == 0
        lines = [one for one in capsys.readouterr().out.splitlines() if not one.startswith("-- ")]
        return [" ".join(one.split()[1:]) if one[2:3] == ":" else one for one in lines]

    return call


@pytest.mark.parametrize(
    "data",
    [
        LOG,
        LOG.rstrip(),
        LOG.replace("\n", "\r\n").encode("utf-8-sig"),
        LOG.replace("\n", "\r\n").encode("utf-16"),
        "".join(f"\x1b[36mweb-1  | \x1b[0m2026-01-01T00:00:00Z {one}\n" for one in LOG.splitlines()),
        "".join(f"[pod/isles-0/worker] {one}\n" for one in LOG.splitlines()),
    ],
    ids=["clean", "no last newline", "bom", "powershell", "compose", "kubectl"],
)
def test_each_event_is_one_line_and_routine_events_are_folded(tail, tmp_path, data):
    assert tail(data) == tail(data, str(tmp_path / "input"), "--no-follow") == SHOWN


@pytest.mark.parametrize(
    ("flags", "wanted"),
    [
        ("--region EU", [JOINED, "1 routine event 50.0 % done, training loss 3", EXPIRED]),
        ("--learner us-* --all", ["us-0 learner.joined", "us-0 learner.progressed loss=2 progress=0.25"]),
        ("--event round.c*,learner.expired", ["broker round.committed fragment=0", EXPIRED]),
        ("--level warning", [EXPIRED]),
        ("--since 1h", []),
    ],
)
def test_filters(tail, flags, wanted):
    assert tail(LOG, *flags.split()) == wanted


def test_foreign_lines_pass_through_every_filter(tail):
    foreign = ["db-1 | ready", '{"event": "other"}', "", '{"timestamp": "cut', '{"a":' * 5000]
    assert tail("\n".join(foreign), "--level", "error") == foreign


def test_logged_text_cannot_control_the_terminal(tail):
    assert tail(line(0, "data.warning", text="a\n\x1b]0;b", x="\ud800")) == [r"broker data.warning a \x1b]0;b x=\ud800"]


def test_writers_with_the_same_id_are_distinguished(tail):
    old = "worker-eu-2 | " + line(0, "process.started", source=None, settings={"long": "x" * 1500})
    names = ["worker-eu-2", "broker", "broker@b"]
    assert tail(old + line(0, "process.started") + line(0, "process.started", host="b")) == [
        f"{name} process.started" for name in names
    ]


def test_a_finished_run_folder_is_merged_by_time_and_ends(tail, tmp_path):
    (logs := tmp_path / "logs").mkdir()
    for text in (LOG + line(30, "run.finished", "up")).splitlines(keepends=True):
        with (logs / f"{json.loads(text)['source']['name']}.jsonl").open("a") as file:
            file.write(text)
    (logs / "us-0.err").write_text("Segmentation fault\n")
    assert tail("", str(tmp_path)) == [*SHOWN, "up run.finished", "us-0 | Segmentation fault"]


def test_following_sees_a_resumed_run_partial_lines_new_files_and_rotation(tmp_path):
    path, third = tmp_path / "up.jsonl", line(2, "third")
    path.write_text(line(0, "run.finished") + line(1, "child.started") + third[:30])
    items = read_files(tmp_path, should_follow=True)

    def events():
        return [one.event for one in takewhile(bool, items)]

    assert events() == ["run.finished", "child.started"]
    with path.open("a") as file:
        file.write(third[30:])
    (tmp_path / "new.jsonl").write_text(line(3, "fourth"))
    assert events() == ["third", "fourth"]
    path.rename(tmp_path / "up.jsonl.1")
    path.write_text(line(4, "run.finished"))
    assert [one.event for one in items] == ["run.finished"]


def test_old_parts_of_a_long_log_are_not_read(tmp_path):
    (tmp_path / "a.jsonl").write_text("".join(line(second, "round.merged", n=second) for second in range(5000)))
    found = [one.fields["n"] for one in read_files(tmp_path, should_follow=False, since_unix=START + 4000)]
    assert 3500 < found[0] <= 4000
    assert found == list(range(found[0], 5000))


@pytest.mark.parametrize(
    ("flags", "text"),
    [("--event learner.expird", "'learner.expired'"), ("--since soon", "10m"), ("nowhere", "no logs in nowhere")],
)
def test_bad_input_names_the_remedy(capsys, flags, text):
    assert run(["tail", *flags.split()]) == 2
    assert text in capsys.readouterr().err


def test_folded_events_exist():
    assert {event for events in COUNTED.values() for event in events} <= ROUTINE <= EVENTS.keys()


def test_every_line_names_its_writer_and_existing_fields_keep_their_values(tmp_path):
    logger = identify(make_logger("worker", "worker", file=tmp_path / "log"), region="eu")
    logger.info("broker.joined", run="not started yet")
    identify(logger, name="eu-3").info("broker.joined", run="demo")
    logger.info("run.duplicated", id="other", region="us", run="another")
    lines = [json.loads(one) for one in (tmp_path / "log").read_text().splitlines()]
    assert [(one["id"], *(one["source"][key] for key in ("name", "region", "run"))) for one in lines] == [
        ("worker", "worker", "eu", None),
        ("worker", "eu-3", "eu", "demo"),
        ("other", "eu-3", "eu", "demo"),
    ]
    assert identify(ListLogger(), name="mine").records == []
