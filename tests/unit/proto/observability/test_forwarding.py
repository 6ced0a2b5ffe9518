"""Warnings and errors are filtered and redacted before they are forwarded."""

import json
import os
import uuid
from itertools import count

import pytest

from isles.ops.processes.output import OutputRelay
from isles.ops.processes.supervise import ProcessSupervisor, Supervised
from isles.proto.messages import LOG_TEXT_MAX, AskStatus, LogLine, pack, unpack
from isles.proto.observability.disclosure import FIXED_TEXTS, WITHHELD, DataUse, disclosed
from isles.proto.observability.forwarding import BATCH_BYTES, LINES_KEPT, LocalText, LogOutbox, Start
from isles.proto.observability.logs import ListLogger

MARKER = "qzx"
FAILURE = {"level": "error", "event": "process.failed", "error": "KeyError", "text": MARKER, "exception": MARKER}
WARNING = {"level": "warning", "event": "data.warning", "text": "cut"}


def batches(outbox):
    for now in count():
        if (batch := outbox.batch(now)) is None:
            return
        outbox.acknowledge(batch)
        yield unpack(pack(AskStatus(logs=batch))).logs


def sent(outbox):
    return [line for batch in batches(outbox) for line in batch.lines]


def relayed(outbox, *lines):
    """Pass the whole output of one start through a supervisor's reader."""
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "w") as pipe:
            pipe.writelines(f"{one if isinstance(one, str) else json.dumps(one)}\n" for one in lines)
        (output := OutputRelay(reading, ListLogger(), outbox, "mark")).poll(is_last=True)
    return output


@pytest.mark.parametrize("is_run_private", [None, False, True])
@pytest.mark.parametrize("use", DataUse)
def test_text_is_sent_only_if_the_data_is_known_to_be_shared(use, is_run_private):
    outbox = LogOutbox()
    relayed(outbox, FAILURE, f"[default0]:mark {use.name}")
    if is_run_private is not None:
        outbox.note_run(is_private=is_run_private)
    is_shared = (use.name, is_run_private) in {("SHARED", None), ("SHARED", False), ("AS_RUN", False)}
    [line] = sent(outbox)
    assert (line.text, line.traceback) == (
        (f"KeyError: {MARKER}", MARKER) if is_shared else (f"KeyError. {WITHHELD}", "")
    )


def test_text_is_held_until_that_is_known():
    outbox, start = LogOutbox(), Start(DataUse.UNKNOWN)
    outbox.add_event(start, WARNING)
    assert not sent(outbox)
    outbox.declare(start, DataUse.SHARED)
    assert [line.text for line in sent(outbox)] == ["cut"]


@pytest.mark.parametrize(
    "starts",
    [
        [["mark PRIVATE"], ["mark SHARED", FAILURE]],
        [["mark SHARED"], [FAILURE]],
        [["mark UNCHECKED", "mark AS_RUN", FAILURE]],
        [["other SHARED", FAILURE]],
        [[{"level": "error", "event": MARKER, "error": MARKER, MARKER: MARKER}]],
        [[FAILURE | {"error": f"{MARKER}, 1964"}]],
    ],
    ids=["once private", "a new start", "a late rank", "another mark", "a row in JSON", "no class"],
)
def test_nothing_else_releases_it(starts):
    outbox = LogOutbox()
    outbox.note_run(is_private=False)
    for lines in starts:
        relayed(outbox, *lines)
    [line] = sent(outbox)
    assert MARKER not in repr(line)


@pytest.mark.parametrize("was_private", [False, True])
def test_a_private_site_stays_private_in_a_next_run_with_shared_data(was_private):
    supervisor = ProcessSupervisor(Supervised(["isles", "worker"], "worker"), ListLogger())
    supervisor._outbox.note_run(is_private=was_private)
    supervisor._begin()
    supervisor._outbox.note_run(is_private=False)
    relayed(supervisor._outbox, "mark SHARED", FAILURE)
    [line] = sent(supervisor._outbox)
    assert (MARKER in repr(line)) != was_private


@pytest.mark.parametrize("last", [f"KeyError: {MARKER}", f"{MARKER}: positive"])
def test_printed_text_gives_no_class(last):
    assert relayed(LogOutbox(), "Traceback (most recent call last):", last).error.kind == ""


@pytest.mark.parametrize("text", sorted(FIXED_TEXTS))
def test_a_fixed_text_passes_only_unchanged(text):
    assert disclosed(text, is_private=True, environment={}) == text
    assert disclosed(f"{MARKER}.ConfigError: {text}", is_private=True, environment={}) == text
    assert disclosed(text + MARKER, is_private=True, environment={}) == WITHHELD


def test_secrets_and_control_codes_are_removed():
    outbox = LogOutbox({"WANDB_API_KEY": MARKER * 3})
    text = f"https://a:{MARKER}@h/?s={MARKER} hf_{'a' * 34} Bearer {MARKER} {MARKER * 3} \x1b[2J\ud800"
    relayed(outbox, "mark SHARED", WARNING | {"text": text, "exception": text})
    [line] = sent(outbox)
    assert line.text == line.traceback == r"https://***@h/?*** *** Bearer *** *** \x1b[2J\ud800"


def test_a_flood_is_bounded_and_counted_and_displaces_no_crash():
    outbox, start = LogOutbox(), Start(DataUse.SHARED)
    outbox.add(LogLine(level="error", event="child.died", is_crash=True), LocalText(start, "first"))
    for number in range(LINES_KEPT + 6):
        outbox.add_event(start, WARNING | {"text": "x" * (900 + number)})
    found = list(batches(outbox))
    assert found[0].lines[0].text == "first"
    assert (sum(len(one.lines) for one in found), sum(one.num_dropped for one in found)) == (LINES_KEPT, 7)
    assert max(len(pack(AskStatus(logs=one))) for one in found) < BATCH_BYTES + LOG_TEXT_MAX


def test_a_batch_is_repeated_until_it_is_acknowledged_and_the_next_waits():
    outbox, start = LogOutbox(), Start(DataUse.SHARED)
    outbox.add_event(start, WARNING)
    first = outbox.batch(0)
    outbox.add_event(start, FAILURE)
    outbox.acknowledge(None)
    assert outbox.batch(0.1) is first
    outbox.acknowledge(first)
    assert (outbox.batch(0.5), outbox.batch(1).number) == (None, 2)


def test_a_warning_at_every_step_is_counted_and_hides_no_other():
    outbox, start, texts = LogOutbox(), Start(DataUse.SHARED), []
    for now in range(200):
        for step in range(60 * now, 60 * now + 60):
            outbox.add_event(start, WARNING | {"text": "disk full" if step == 61 else f"cut {step / 2:g}"})
        start.has_ended = now == 199
        assert not outbox.is_empty
        outbox.acknowledge(batch := outbox.batch(now))
        texts += [line.text for line in batch.lines] if batch else []
    assert texts == [
        "cut 0",
        "disk full",
        "3,658 repeats, the last: cut 1829.5",
        "7,260 repeats, the last: cut 5459.5",
        "1,080 repeats, the last: cut 5999.5",
    ]
    assert outbox.is_empty


@pytest.mark.parametrize("texts", ["aaa", "abc"])
def test_the_counts_of_a_private_site_do_not_depend_on_its_texts(texts):
    outbox = LogOutbox()
    relayed(outbox, "mark PRIVATE", *(WARNING | {"text": text} for text in texts))
    assert [line.text for line in sent(outbox)] == [WITHHELD, f"2 repeats, the last: {WITHHELD}"]


def test_repeats_may_differ_in_hashes_and_addresses():
    outbox, ids = LogOutbox(), [uuid.uuid5(uuid.NAMESPACE_OID, str(step)) for step in range(300)]
    texts = [f"row {one} of doc_{one.hex[:8]} at {one.node:#x} has {-(7.0 ** (one.int % 30)):g}" for one in ids]
    relayed(outbox, "mark SHARED", *(WARNING | {"text": text} for text in ("disk full", *texts)))
    assert [line.text for line in sent(outbox)] == ["disk full", texts[0], f"299 repeats, the last: {texts[-1]}"]
