"""The event loop of the WebSocket threads."""

from contextlib import closing

import pytest

from isles.proto.transport.websocket_tunnel import EventLoop


@pytest.mark.parametrize(("error", "is_logged"), [(OSError(), False), (EOFError(), False), (KeyError(), True)])
def test_only_unexpected_errors_of_callbacks_are_printed(error, is_logged, caplog):
    with closing(EventLoop()) as loop:
        loop.call_exception_handler({"message": "callback failed", "exception": error})
    assert ("callback failed" in caplog.text) == is_logged
