"""Open a WebSocket for each channel of a ws:// or wss:// address, and report each hop on the way."""

import asyncio
import time

from isles.ops.doctor.findings import Finding
from isles.ops.format import brief
from isles.proto.messages import Channel
from isles.proto.transport.hop_failures import HOPS, Hop
from isles.proto.transport.websocket_dial import DialError, open_websocket
from isles.proto.transport.websocket_options import WebSocketOptions
from isles.proto.transport.websocket_tunnel import EventLoop, abort


def check_hops(options: WebSocketOptions, timeout_seconds: float) -> list[Finding]:
    """Return one finding per hop, up to the first that fails. A proxy resolves the host, so this machine need not."""
    try:
        with asyncio.Runner(loop_factory=EventLoop) as runner:
            seconds = max(runner.run(_time_opening(options, channel, timeout_seconds)) for channel in Channel)
    except DialError as error:
        failure = error.failure
        passed = _passed(options, HOPS[: HOPS.index(failure.hop)])
        return [*passed, Finding(failure.hop, "wrong", failure.text, failure.advice)]
    opened = Finding("websocket", "ok", f"all three channels open within {brief(seconds)}")
    return [*_passed(options, HOPS[:-1]), opened]


async def _time_opening(options: WebSocketOptions, channel: Channel, timeout_seconds: float) -> float:
    begun = time.monotonic()
    abort((await open_websocket(options, channel, timeout_seconds)).transport)
    return time.monotonic() - begun


def _passed(options: WebSocketOptions, hops: tuple[Hop, ...]) -> list[Finding]:
    address, proxy = options.address, options.proxy
    texts = {
        "proxy": "none is set for this address" if proxy is None else f"{proxy} answers",
        "connect": f"{address.server} accepts connections{'' if proxy is None else ' from the proxy'}",
        "tls": f"the certificate is trusted and valid for {address.host}" if address.is_secure else "",
    }
    return [Finding(hop, "ok", texts[hop]) for hop in hops if texts[hop]]
