"""A message carries its commands as values, and the process that shows it chooses their form."""

import copy
import json

import msgpack
import pytest

from isles.brokers.base.events import Log
from isles.brokers.monitoring.timeline import make_entry
from isles.brokers.store.sql.encoding import encode
from isles.ops.monitor.event_text import describe_entry
from isles.proto.errors import ConfigError, MessageError
from isles.proto.messages import LOG_TEXT_MAX, Error, LogBatch, LogLine, TimelineEntry, WarningInfo, pack, unpack
from isles.proto.observability.alert import Alert
from isles.proto.observability.disclosure import WITHHELD, DataUse
from isles.proto.observability.forwarding import LogOutbox, Start
from isles.proto.observability.logs import make_logger
from isles.proto.run.release import RELEASE
from isles.proto.runtime.advice import Forms, advised, shown_with, variable_source

HOME = Forms({"change": "home change", "export": "home export", "export --best": "home best"}, {"ISLES_A__B": "--b"})
LOWER = "Use " + advised("change", "--tokens", 5) + " here."
PLAIN, AT_HOME = "Use `isles change --tokens 5` here.", "Use `home change --tokens 5` here."


def received(part):
    """Return a part of a message as a process at home reads it."""
    data = encode(part)
    with shown_with(HOME):
        return type(part).model_validate(msgpack.unpackb(data))


def forwarded(tmp_path, text, use=DataUse.SHARED):
    """Return the text of a warning after its way through the log and a supervisor to home."""
    make_logger("worker", "us-0", file=tmp_path / "log").warning("work.unused", text=text)
    outbox, start = LogOutbox({"HF_TOKEN": "a-long-secret"}), Start(DataUse.UNKNOWN)
    outbox.declare(start, use)
    outbox.add_event(start, json.loads((tmp_path / "log").read_text()))
    batch = outbox.batch(0.0)
    return received(batch).lines[0].text, encode(batch)


def test_an_error_has_the_form_of_the_process_that_prints_it():
    error = copy.deepcopy(ConfigError(LOWER))
    assert str(error) == PLAIN
    with shown_with(HOME):
        assert (str(error), f"Failed: {error}", f"{LOWER}") == (AT_HOME, f"Failed: {AT_HOME}", AT_HOME)


@pytest.mark.parametrize(
    ("words", "shown"),
    [("export", "home export"), ("export --best x", "home best x"), ("export --bestow", "home export --bestow")],
)
def test_the_form_with_the_most_words_applies(words, shown):
    with shown_with(HOME):
        assert (advised(*words.split()), advised("up")) == (f"`{shown}`", "`isles up`")


def test_a_users_own_text_is_never_changed():
    row = "The row '`isles change` {0} the variable ISLES_A__B' is bad. "
    with shown_with(HOME):
        assert str(ConfigError(row + LOWER)) == row + AT_HOME
        assert (variable_source("ISLES_A__B"), variable_source("ISLES_A__C")) == ("--b", "the variable ISLES_A__C")


def test_a_refusal_has_the_form_of_its_receiver():
    with shown_with(HOME):
        from_home = pack(Error(code="settings", text=str(ConfigError(LOWER))))
        assert unpack(from_home).text == AT_HOME
    assert from_home == pack(Error(code="settings", text=LOWER))
    assert unpack(from_home).text == PLAIN


def test_an_alert_has_the_form_of_its_reader_in_the_status_and_the_timeline():
    alert = Alert("It is too high.", LOWER)
    info = received(alert.info("loss.high", "", 1.0))
    entry = received(make_entry(1, 1.0, Log("warning", "loss.high", {"text": alert.text})))
    with shown_with(HOME):
        assert Alert.from_info(info) == ("It is too high.", AT_HOME)
        assert info.model_dump(mode="json")["text"] == describe_entry(entry).text == f"It is too high. {AT_HOME}"


def test_texts_without_commands_are_stored_as_in_earlier_releases():
    stored = {"seq": 1, "unix": 1.0, "level": "info", "event": "a.b", "fields": {"text": PLAIN, "n": 2, "is_on": True}}
    assert msgpack.unpackb(encode(received(TimelineEntry.model_validate(stored)))) == stored
    assert received(WarningInfo(name="a.b", text=PLAIN, since_unix=1.0)).text == PLAIN


def test_a_forwarded_warning_has_the_form_of_home(tmp_path):
    assert forwarded(tmp_path, LOWER)[0] == AT_HOME


def test_a_private_site_forwards_no_part_of_its_advice(tmp_path):
    text, sent = forwarded(tmp_path, LOWER, DataUse.PRIVATE)
    assert (text, b"tokens" in sent) == (WITHHELD, False)


def test_a_secret_in_a_command_is_not_forwarded(tmp_path):
    text, sent = forwarded(tmp_path, advised("change", "a-long-secret"))
    assert (text, b"secret" in sent) == ("`isles change ***`", False)


def test_a_longer_form_does_not_break_a_length_limit():
    line = LogLine(level="error", event="a.b", text="x" * (LOG_TEXT_MAX - len(PLAIN)) + LOWER)
    data = msgpack.unpackb(encode(LogBatch(number=1, lines=(line,))))
    with shown_with(Forms({"change": "a much longer command"})):
        assert len(LogBatch.model_validate(data).lines[0].text) > LOG_TEXT_MAX


@pytest.mark.parametrize("parts", [[1], [["change", 5]], [[["change"]]], ["x" * 2000, ["change"]], {"a": "b"}])
def test_malformed_or_long_parts_are_refused(parts):
    with pytest.raises(MessageError, match="text"):
        unpack(msgpack.packb([Error.tag, {"code": "settings", "text": parts, "release": RELEASE}]))
