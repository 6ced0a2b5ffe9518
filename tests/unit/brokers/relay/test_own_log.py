"""A relay's own warnings and crashes reach home."""

from contextlib import suppress

import pytest

from isles.brokers.relay.own_log import CRASH_NAME, ForwardingLogger
from isles.proto.errors import IslesError, RefusedError, StoreError
from isles.proto.observability.disclosure import UNCLEAN_TEXT, WITHHELD
from isles.proto.observability.logs import ListLogger


@pytest.fixture
def logger(harness):
    made = ForwardingLogger(ListLogger())
    made.outbox = harness.relay.heartbeats.logs
    return made


def at_home(harness, event):
    harness.advance(6)
    return [one.fields["text"] for one in harness.home.logs if one.event == event and one.fields["child"] == "relay-us"]


@pytest.mark.parametrize(("is_private", "text"), [(False, "bytes=9"), (True, WITHHELD)])
def test_warnings_outlast_an_outage(harness, logger, is_private, text):
    if is_private:
        logger.outbox.note_run(is_private=True)
    harness.is_link_up = False
    for log in (logger.warning, logger.error):  # a repeat would only be counted
        logger.info("cache.evicted")
        log("outbox.full", bytes=9)
        harness.advance(1)
    harness.is_link_up = True
    assert at_home(harness, "remote.logged") == [text] * 2


@pytest.mark.parametrize(("error", "texts"), [(None, []), (RefusedError("no"), []), (StoreError("disk"), ["disk"])])
def test_the_next_start_reports_a_crash(harness, logger, tmp_path, error, texts):
    with suppress(IslesError), ForwardingLogger(ListLogger()).reporting_crashes(tmp_path):
        if error:
            raise error
    with logger.reporting_crashes(tmp_path):
        assert at_home(harness, "remote.crashed") == texts


def test_the_next_start_reports_a_kill(harness, logger, tmp_path):
    with ForwardingLogger(ListLogger()).reporting_crashes(tmp_path):
        left = (tmp_path / CRASH_NAME).read_bytes()
    (tmp_path / CRASH_NAME).write_bytes(left)
    with logger.reporting_crashes(tmp_path):
        assert at_home(harness, "remote.crashed") == [UNCLEAN_TEXT]
