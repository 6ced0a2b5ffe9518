"""`isles tail` on pipes, files and run folders, and the `source` key that it reads."""

import json
import re
import time
import tracemalloc
from datetime import UTC, datetime
from itertools import takewhile

import pytest

from isles.ops.cli.main import run
from isles.ops.cli.tail import _show
from isles.ops.tail.backlog import in_time_order
from isles.ops.tail.folding import COUNTED, ROUTINE
from isles.ops.tail.inputs import read_files
from isles.ops.tail.printer import Printer
from isles.ops.tail.records import Selection, parse_record
from isles.proto.observability.events import EVENTS
from isles.proto.observability.logs import ListLogger, identify, make_logger
from isles.proto.runtime.clock import ManualClock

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
        line(3, "learner.progressed", "eu-0", "eu", learner="eu-0", loss=3.0, progress=0.5, steps=1200),
        line(4, "round.committed", fragment=0, progress=0.2),
        line(4, "round.merged", "outer", fragment=0),
        line(20, "learner.expired", level="warning", learner="eu-0", silent_seconds=10.2),
    ]
)
JOINED = "broker client.joined id=eu-0 role=worker region=eu"
EXPIRED = "WARN broker learner.expired learner=eu-0 silent_seconds=10s"
SHOWN = [JOINED, "us-0 learner.joined", "4 routine events 20.0 % done, training loss 2.5, 1 round", EXPIRED]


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
        "".join(f"\x1b[36mweb-1  | \x1b[0m2026-01-01T00:00:00Z {one}\n" for one in LOG.splitlines()),
        "".join(f"[pod/isles-0/worker] {one}\n" for one in LOG.splitlines()),
    ],
    ids=["clean", "no last newline", "bom", "compose", "kubectl"],
)
def test_each_event_is_one_line_and_routine_events_are_folded(tail, tmp_path, data):
    assert tail(data) == tail(data, str(tmp_path / "input"), "--no-follow") == SHOWN


@pytest.mark.parametrize(
    ("flags", "wanted"),
    [
        ("--region EU", [JOINED, "1 routine event step 1,200, training loss 3", EXPIRED]),
        ("--learner us-* --all", ["us-0 learner.joined", "us-0 learner.progressed loss=2 progress=0.25"]),
        ("--event round.c*,learner.expired", ["broker round.committed fragment=0 progress=0.2", EXPIRED]),
        ("--level warning", [EXPIRED]),
        ("--since 1h", []),
        ("--since 1h30m", []),
        ("--since 90", []),
        ("--since 0s", []),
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


def of(container, *lines):
    return "".join(f"{container}  | {one}" for one in lines)


def test_the_backlog_of_containers_is_sorted_and_plain_lines_stay_with_their_container(tail, tmp_path):
    data = of("a-1", line(1, "first"), "after first\n", line(4, "fourth")) + of("b-1", "early\n", line(2, "second"))
    data += of("a-1", "after fourth\n") + of("b-1", line(3, "third"))
    shown = ["b-1  | early", "broker first", "a-1  | after first", "broker second", "broker third", "broker fourth"]
    assert tail(data) == tail(data, str(tmp_path / "input"), "--no-follow") == [*shown, "a-1  | after fourth"]


def test_a_followed_backlog_may_arrive_slowly_and_live_lines_do_not_hold_it_back():
    clock, num_read = ManualClock(), 0

    def pipe():
        nonlocal num_read
        clock.advance(60)  # Docker starts
        yield None
        backlog = [(100, "a"), (200, "a"), (300, "a"), (50, "b"), (150, "b"), (250, "b")]
        for seconds, name in [*backlog, *((301 + number, "a") for number in range(100))]:
            num_read += 1
            yield parse_record(line(seconds, "event", name, n=seconds))
            clock.advance(1)
            yield None

    items = in_time_order(pipe(), clock.now)
    assert next(items).fields["n"] == 50
    assert num_read < 10
    assert [one.fields["n"] for one in items if one] == [100, 150, 200, 250, 300, *range(301, 401)]


def test_names_are_short_and_columns_are_aligned(tmp_path, capsys):
    outer, learner = "outer-7f6aa75ef11a-4c8804", "worker-australia-southeast-12"
    (tmp_path / "log").write_text(
        of("outer-1", line(0, "process.started", outer, x=1))
        + of("broker-1", line(1, "client.joined", "broker", process="broker", x=1, role="outer", id=outer))
        + of("worker-us-2", line(2, "process.started", "worker", host="b", x=1))
        + of("worker-us-1", line(3, "learner.joined", "worker-us-2", host="c", x=1, learner="worker-us-2"))
        + of("worker-us-1", line(4, max(EVENTS, key=len), "worker-us-2", host="recreated", x=1))
        + of("worker-au-1", line(5, "learner.joined", learner, x=1, learner=learner))
    )
    assert run(["tail", str(tmp_path / "log"), "--no-follow", "--all"]) == 0
    lines = [one for one in capsys.readouterr().out.splitlines() if not one.startswith("-- ")]
    names = ["outer-4c8804", "broker-1", "worker-us", "worker-us-2", "worker-us-2", "worker-~heast-12"]
    assert [one.split()[1] for one in lines] == names
    assert len({re.search(r"\w+=", one).start() for one in lines}) == 1
    assert "id=outer-4c8804" in lines[1]
    assert lines[-1].endswith(f"learner={learner}")


def test_a_worker_has_its_service_as_a_name_only_if_it_fails_without_an_id(tail):
    joins = [line(0, "process.started", "worker"), line(11, "learner.joined", "worker-eu-1")]
    fails = line(12, "child.died", "worker", level="warning", process="supervisor")
    shown = ["1 routine event process.started", "worker-eu-1 learner.joined", "WARN worker-us child.died"]
    assert tail(of("worker-eu-2", *joins) + of("worker-us-2", fails)) == shown


def test_a_join_through_a_relay_is_shown_once(tail):
    joins = [line(0, "client.joined", name, process=name, role="worker", id="eu-0") for name in ("broker", "relay")]
    assert tail("".join(joins)) == ["broker client.joined id=eu-0 role=worker", "1 routine event client.joined"]


FINAL = line(30, "model.final", process="broker", versions=[3, 4])
VALIDATED = line(31, "loss.evaluated", process="evaluator", value=1.76543, versions={"0": 3, "1": 4})
IN_STORE = "The model is in the broker's store. Write it to a folder with `isles export`."
FAILED = line(32, "process.failed", "us-0", level="error", text="Bad data.")


def finished(outcome, **fields):
    return line(40, "run.finished", "follower", process="follower", status=outcome, **fields)


FINISHED = finished(
    "finished", model="out/model", summary={"text": "Done.", "val_loss_last": 1.5, "rounds_committed": 7}
)
WRITTEN = ["The run finished after 7 rounds, with validation loss 1.5.", "Done.", "Model: out/model"]


@pytest.mark.parametrize(
    ("data", "wanted"),
    [
        (FINISHED + FINAL + VALIDATED + line(50, "process.started"), WRITTEN),
        (
            finished("failed", model=None, summary={"text": "all workers failed", "rounds_committed": 0}),
            ["The run failed.", "All workers failed.", "No model was written."],
        ),
        (
            line(40, "run.finished", status="interrupted", summary={"text": "ok", "rounds_committed": 1}, model="m"),
            ["The run was interrupted after 1 round.", "Ok.", "Model: m"],
        ),
        (FINAL + VALIDATED, ["The run finished after 7 rounds, with validation loss 1.765.", IN_STORE]),
        (FINAL + VALIDATED.replace('"1": 4', '"1": 3'), ["The run finished after 7 rounds.", IN_STORE]),
        (FAILED + line(21, "learner.expired", learner="eu-0"), [
            "No worker is training. The last one that failed said:", "Bad data."]),
        (FAILED + line(21, "learner.progressed", learner="eu-0"), []),
        (FAILED + finished("failed") + line(50, "process.started"), []),
        (FINAL + FINISHED + line(50, "round.committed"), []),
    ],
    ids=["follower", "failed", "up", "broker", "unvalidated", "no worker", "one worker", "restarted", "reopened"],
)  # fmt: skip
def test_the_ending_says_how_the_run_went(tail, data, wanted):
    shown = tail(LOG + data)
    assert (shown[shown.index("") + 1 :] if "" in shown else []) == wanted
    assert "" not in tail(LOG + data, "--level", "warning")


def test_the_ending_of_a_followed_run_comes_once_and_waits_for_the_follower(monkeypatch, capsys):
    monkeypatch.setattr("isles.ops.cli.tail.ENDING_SECONDS", 0)

    def items():
        yield from map(parse_record, (line(0, "process.started", process="follower"), FINAL))
        yield from [None] * 3
        assert "The run" not in capsys.readouterr().out
        yield from [parse_record(FINISHED), "the summary", None, None, None]
        assert capsys.readouterr().out.splitlines()[1:] == ["the summary", "", *WRITTEN]

    _show(items(), Selection(), Printer(should_fold=True), shows_ending=True)
    assert capsys.readouterr().out == ""


def test_a_finished_run_folder_is_merged_by_time_and_ends(tail, tmp_path):
    (logs := tmp_path / "logs").mkdir()
    for text in (LOG + line(30, "run.finished", "up")).splitlines(keepends=True):
        with (logs / f"{json.loads(text)['source']['name']}.jsonl").open("a") as file:
            file.write(text)
    (logs / "us-0.err").write_text("Segmentation fault\n")
    assert tail("", str(tmp_path)) == [*SHOWN, "up run.finished", "us-0 | Segmentation fault", "", "The run ended."]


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
    [("--event learner.expird", "'learner.expired'"), ("--since soon", "1h30m"), ("nowhere", "no logs in nowhere")],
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


def test_stale_sessions_are_folded_and_other_refusals_are_not(tail):
    data = line(0, "message.refused", code="unknown-session") * 44 + line(1, "message.refused", code="busy")
    assert tail(data) == ["broker message.refused code=busy", "44 routine events message.refused"]


def test_a_repeated_warning_is_counted_each_minute(tail):
    texts = ["disk full" if step == 30 else f"cut {step}" for step in range(61)]
    data = "".join(line(1.01 * at, "data.warning", level="warning", text=text) for at, text in enumerate(texts))
    shown = ["cut 0", "cut 1", "cut 2", "disk full", "56 repeats, the last: cut 59", "cut 60"]
    assert tail(data) == [f"WARN broker data.warning {text}" for text in shown]
    assert len(tail(data, "--all")) == 61


@pytest.mark.parametrize("fields", [{"level": "error", "text": "bad batch"}, {"level": "warning"}])
def test_errors_and_warnings_without_a_text_are_counted_too(tail, fields):
    repeats = "".join(line(at, "data.warning", steps=at, **fields) for at in range(20))
    *first, crash, count = tail(repeats + line(20, "data.warning", exception="KeyError", **fields))
    assert (len(first), crash) == (4, "    KeyError")
    assert "17 repeats, the last" in count


def test_like_warnings_about_different_processes_are_all_shown(tail):
    data = (line(n, "child.crashing", level="warning", child=f"eu-{n}", text=f"eu-{n} crashes") for n in range(6))
    assert len(tail("".join(data))) == 6


def test_a_log_in_utf_16_is_refused(tmp_path, capsys):
    (tmp_path / "log").write_text(LOG, encoding="utf-16")
    assert run(["tail", str(tmp_path / "log"), "--no-follow"]) == 2
    assert "not UTF-8" in capsys.readouterr().err


@pytest.mark.parametrize("damage", [b"\0", b"x"], ids=["hole", "endless line"])
def test_damage_in_a_log_is_never_held_in_memory(tmp_path, damage):
    (tmp_path / "broker.jsonl").write_bytes(LOG.encode() + damage * 30_000_000 + LOG.encode())
    tracemalloc.start()
    try:
        sizes = [len(one) if isinstance(one, str) else None for one in read_files(tmp_path, should_follow=False)]
        assert tracemalloc.get_traced_memory()[1] < 10_000_000
    finally:
        tracemalloc.stop()
    assert sizes.count(None) == 2 * LOG.count("\n")
    assert any(sizes) == (damage != b"\0")


@pytest.mark.parametrize(
    ("log", "is_noted"),
    [
        ("", True),
        (line(0, "requirements.started", "prepare", process="prepare"), True),
        (line(0, "process.failed", "prepare", level="error", process="prepare"), False),
        (LOG, False),
    ],
    ids=["empty", "preparing", "refused", "running"],
)
def test_logs_that_end_before_the_run_has_started_say_so(tmp_path, monkeypatch, capsys, log, is_noted):
    (tmp_path / "input").write_text(log)
    with (tmp_path / "input").open() as file:
        monkeypatch.setattr("sys.stdin", file)
        assert run(["tail"]) == 0
    assert ("before a run started" in capsys.readouterr().err) == is_noted
