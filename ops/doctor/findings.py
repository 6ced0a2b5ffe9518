"""Turn the measurements of `isles doctor` into findings with suggested fixes. Performs no I/O."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal

from isles.brokers.transfer.uploads import OUTER_RESERVE_FRACTION
from isles.ops.doctor.link import BLOB_BYTES_WANTED, FETCH_SECONDS_MAX, LinkMeasurements
from isles.ops.doctor.ports import PortProbe, Resolved
from isles.ops.doctor.tcp_buffers import TcpBuffers, sysctl_command, window_bytes
from isles.ops.format import amount, brief, bytes_text, counted, seconds_text
from isles.ops.terminal.alerts import alert_lines
from isles.proto.client.link_warnings import BBR_COMMAND, tolerates_loss
from isles.proto.client.protocol import STALL_SECONDS
from isles.proto.config.timeouts import HEARTBEAT_TIMEOUT_SECONDS
from isles.proto.messages import Channel, Limits, Status

Verdict = Literal["ok", "warning", "wrong"]

CLOCK_SECONDS_MAX: Final = 2.0
"""Clock skew above which displayed ages mislead. NTP keeps clocks within a tenth of this."""
CHUNK_SECONDS_WANTED: Final = STALL_SECONDS / 2
"""Target transfer time per chunk. Above it, a brief slowdown causes a chunk in flight to be requested again."""
JOIN_SECONDS: Final = 120.0
"""Download time of the parameters above which a join is reported as slow."""
MEMORY_BYTES_PER_PARAMETER: Final = 24
"""Worker memory: parameters, gradient, two Adam moments, anchor and a copy being encoded, 4 bytes each."""
DISK_BYTES_PER_PARAMETER: Final = 32
"""Worker disk: two checkpoints during replacement, each with parameters, anchor and two moments."""
PARAMETER_BYTES: Final = 4
CHUNK_BYTES_MIN: Final = 4096
"""Lower bound of broker.chunk_bytes."""
FAST_LINK_BYTES_PER_SECOND: Final = 125e6
"""1 Gbit/s. TCP buffers that allow less are a warning. The test download is too short to show the link's own rate."""
SLOW_LINK_ROUND_TRIPS: Final = 20
"""Length of a test download after which slow start no longer explains a low rate."""
PAUSE_SECONDS: Final = 1.0
"""A shorter test download may have spent most of its time waiting for a busy machine."""
LONG_ROUND_TRIP_SECONDS: Final = 0.005
"""A shorter round trip is mostly the broker's own time, and says nothing about the link."""

PORT_HINTS: Final = {
    "refused": (
        "nothing is listening: check that the broker is running, uses this port and binds this address, not only "
        "loopback (broker.bind)"
    ),
    "unanswered": (
        "a firewall drops the packets, or no machine has this address: open the broker's three ports, or correct the "
        "address"
    ),
    "unreachable": "no route to that address: check the network, VPN or tunnel",
    "silent": "the port belongs to another program or a broken tunnel: check what listens there",
    "foreign": "another program listens there: check the port; a broker's three ports are control, bulk and events",
}


@dataclass(frozen=True, slots=True)
class Finding:
    """Result of one diagnostic check."""

    check: str
    verdict: Verdict
    text: str
    advice: str = ""
    """Suggested fix, if any."""


@dataclass(frozen=True, slots=True)
class LocalMachine:
    """The machine that runs `isles doctor`. None means unknown."""

    version: str
    memory_free_bytes: int | None
    disk_free_bytes: int | None
    tcp_buffers: TcpBuffers | None = None
    congestion_control: str | None = None


def judge_name(host: str, resolved: Resolved) -> Finding:
    """Check that the host name resolves."""
    if resolved.addresses:
        is_number = resolved.addresses == (host.strip("[]"),)
        return Finding("address", "ok", host if is_number else f"{host} is {', '.join(resolved.addresses)}")
    advice = "correct the host name or this machine's DNS settings, or use an IP address"
    return Finding("address", "wrong", f"{host} cannot be resolved: {resolved.fault}", advice)


def judge_ports(seen: Sequence[PortProbe]) -> list[Finding]:
    """Return one finding per port and one for authentication."""
    found: list[Finding] = []
    for channel in Channel:
        finding = _judge_port(channel, [one for one in seen if one.channel is channel])
        is_said = any(finding.advice == earlier.advice for earlier in found)
        found.append(replace(finding, advice="") if is_said else finding)
    mechanisms = {one.mechanism for one in seen if one.state == "zeromq"}
    return [*found, *_judge_mechanisms(mechanisms)]


def _judge_port(channel: Channel, seen: Sequence[PortProbe]) -> Finding:
    check = f"port {channel}"
    good = [one for one in seen if one.state == "zeromq"]
    bad = [one for one in seen if one.state != "zeromq"]
    if not good:
        one = bad[0]
        text = f"{one.address}:{one.port} is {one.state}" + (f": {one.text}" if one.text else "")
        return Finding(check, "wrong", text, PORT_HINTS[one.state])
    one = good[0]
    text = f"{one.address}:{one.port} accepts connections within {brief(one.seconds)} and speaks ZeroMQ"
    if not bad:
        return Finding(check, "ok", text)
    others = ", ".join(f"{other.address} is {other.state}" for other in bad)
    advice = "the resolver may pick any of these addresses: use the one that answers instead of the host name"
    return Finding(check, "warning", f"{text}; {others}", advice)


def _judge_mechanisms(mechanisms: set[str]) -> list[Finding]:
    if not mechanisms:
        return []
    if mechanisms == {"CURVE"}:
        return [Finding("key", "ok", "the broker asks for a key")]
    if mechanisms == {"NULL"}:
        advice = "another program probably uses ZeroMQ there: check the ports"
        return [Finding("key", "wrong", "these ports authenticate nobody", advice)]
    names = ", ".join(sorted(name or "no name" for name in mechanisms))
    text = f"the ports use different security mechanisms ({names}), so they do not belong to one broker"
    return [Finding("key", "wrong", text, "check all three ports")]


def judge_answer(measured: LinkMeasurements, timeout_seconds: float, *, is_relay: bool = False) -> list[Finding]:
    """Check that a broker answered and accepted this client."""
    if measured.status is None:
        if measured.refusal:
            return [Finding("answer", "wrong", measured.refusal)]
        if is_relay:
            text = f"ZeroMQ accepts the connection, but no broker answered through it within {timeout_seconds:g} s"
            advice = "if the relay's log has `link.lost`, its link to the broker is down; its workers keep their work"
            return [Finding("answer", "wrong", text, advice)]
        text = f"ZeroMQ accepts the connection, but no broker answered within {timeout_seconds:g} s"
        advice = "another program may use ZeroMQ there: check the port; or raise --timeout, if the broker is very busy"
        return [Finding("answer", "wrong", text, advice)]
    if measured.refusal:
        return [Finding("answer", "wrong", f"the broker answers, but refuses this client: {measured.refusal}")]
    status = measured.status
    live = sum(learner.is_live for learner in status.learners)
    learners = f"{live} of {counted(len(status.learners), 'worker')} live"
    what = f"run {status.run}, {learners}" if status.run else "no run yet: the first worker starts one"
    return [Finding("answer", "ok", f"{what}; the broker has been up for {seconds_text(status.uptime_seconds)}")]


def judge_versions(measured: LinkMeasurements, own: str) -> list[Finding]:
    """Report both versions. A broker of another release would have refused this client."""
    assert measured.status is not None
    theirs = measured.status.release
    text = f"isles {own} on both sides" if theirs == own else f"isles {own} here and {theirs} at the broker"
    return [Finding("versions", "ok", text)]


def judge_round_trip(measured: LinkMeasurements, limits: Limits) -> list[Finding]:
    """Compare the round-trip time with the broker's heartbeat and lease times."""
    seconds = measured.round_trip
    if seconds is None:
        return [Finding("round trip", "wrong", "the broker answered once and then stopped", "check the broker's log")]
    text = f"{brief(seconds)}, the median of {counted(len(measured.round_trips), 'request')}"
    text += f", {brief(max(measured.round_trips))} at worst; a heartbeat every {limits.heartbeat_seconds:g} s"
    if seconds >= limits.learner_lease_seconds / 2:
        advice = f"raise broker.learner_lease_seconds, which is {limits.learner_lease_seconds:g}, or use a faster link"
        return [Finding("round trip", "wrong", text, advice)]
    if seconds > limits.heartbeat_seconds:
        advice = "raise broker.heartbeat_seconds and the leases, or check for a slow network or broker disk"
        return [Finding("round trip", "warning", text, advice)]
    if seconds > limits.outer_lease_seconds / 3:
        advice = "fine for a worker; an outer could lose its lease: run it near the broker, or raise "
        return [Finding("round trip", "warning", text, f"{advice}broker.outer_lease_seconds")]
    return [Finding("round trip", "ok", text)]


def judge_clock(measured: LinkMeasurements) -> list[Finding]:
    """Check the clock skew between this machine and the broker."""
    ahead = measured.clock_ahead_seconds
    if ahead is None:
        return [Finding("clock", "warning", "the broker does not report its time", "install the same isles on both")]
    uncertain = (measured.round_trip or 0.0) / 2
    side = "ahead of" if ahead >= 0 else "behind"
    text = f"the broker's is {brief(abs(ahead))} {side} this machine's, give or take {brief(uncertain)}"
    if abs(ahead) - uncertain <= CLOCK_SECONDS_MAX:
        return [Finding("clock", "ok", text)]
    advice = "synchronise both clocks by NTP; skew does not affect training, but displayed ages are off by this much"
    return [Finding("clock", "warning", text, advice)]


def judge_bandwidth(measured: LinkMeasurements, limits: Limits) -> list[Finding]:
    """Report the bandwidth and check that a chunk transfers within the transport's timeouts."""
    per_second = measured.bytes_per_second
    if per_second is None:
        verdict: Verdict = "ok" if measured.welcome is None or not measured.welcome.heads else "wrong"
        return [
            Finding("bandwidth", verdict, f"not measured: {measured.fetch_fault or 'the broker opened no session'}")
        ]
    chunk_seconds = limits.chunk_bytes / per_second
    is_short = measured.bytes_moved < BLOB_BYTES_WANTED
    text = (
        f"{'at least ' if is_short else ''}{bytes_text(per_second)}/s to here ({bytes_text(measured.bytes_moved)} in "
        f"{brief(measured.seconds_moving)})"
    )
    if chunk_seconds > CHUNK_SECONDS_WANTED and _is_mostly_latency(measured):
        return [Finding("bandwidth", "ok", f"{text}; the run has too little data for a longer test")]
    text += f"; a chunk of {bytes_text(limits.chunk_bytes)} takes {brief(chunk_seconds)}"
    fitting = max(CHUNK_BYTES_MIN, 1 << max(0, int(per_second * CHUNK_SECONDS_WANTED).bit_length() - 1))
    advice = f"lower broker.chunk_bytes to {fitting}, or use a faster link"
    if chunk_seconds > HEARTBEAT_TIMEOUT_SECONDS:
        text += f", and a connection times out after {HEARTBEAT_TIMEOUT_SECONDS:g} s of silence"
        return [Finding("bandwidth", "wrong", text, advice)]
    if chunk_seconds > CHUNK_SECONDS_WANTED:
        return [Finding("bandwidth", "warning", text, advice)]
    return [Finding("bandwidth", "ok", text), *_judge_model(measured, per_second)]


def _is_mostly_latency(measured: LinkMeasurements) -> bool:
    """Return whether the test download ended so soon that even a fast link could have given its rate."""
    if measured.fetch_fault or measured.seconds_moving >= FETCH_SECONDS_MAX:
        return False
    latency = max(PAUSE_SECONDS, SLOW_LINK_ROUND_TRIPS * min(measured.round_trips, default=0.0))
    return measured.bytes_moved < BLOB_BYTES_WANTED and measured.seconds_moving < latency


def judge_congestion_control(measured: LinkMeasurements, name: str | None) -> list[Finding]:
    """Name this machine's TCP congestion control. It is no warning, since only real uploads show packet loss."""
    if not name:
        return []
    text = f"TCP on this machine uses {name}"
    if min(measured.round_trips, default=0.0) >= LONG_ROUND_TRIP_SECONDS:
        remedy = f"if this link loses packets, run `{BBR_COMMAND}` as root at both ends, and keep it in /etc/sysctl.d"
        text += "; the other end needs it too" if tolerates_loss(name) else f"; {remedy}"
    return [Finding("congestion", "ok", text)]


def judge_tcp_buffers(measured: LinkMeasurements, limits: Limits, buffers: TcpBuffers | None) -> list[Finding]:
    """Check whether this machine's TCP buffers limit a long link. Those of the other end are not known."""
    seconds = min(measured.round_trips, default=0.0)
    if not buffers or seconds < LONG_ROUND_TRIP_SECONDS:
        return []
    window, credit = window_bytes(buffers), limits.credit_chunks * limits.chunk_bytes
    allowed = window / seconds
    text = f"this machine's allow about {bytes_text(allowed)}/s per connection at a round trip of {brief(seconds)}"
    if window >= credit:
        return [Finding("tcp buffers", "ok", f"{text}; the other end needs the same limits")]
    rate = measured.bytes_per_second
    if rate is not None and rate < allowed / 4 and measured.seconds_moving > SLOW_LINK_ROUND_TRIPS * seconds:
        return [Finding("tcp buffers", "ok", f"{text}, which is more than the link carried")]
    if allowed >= FAST_LINK_BYTES_PER_SECOND and (rate is None or rate < allowed / 2):
        return [Finding("tcp buffers", "ok", text)]
    advice = (
        f"if the link is faster, run `{sysctl_command(buffers, credit)}` as root at both ends; if you cannot, use a "
        "relay in this region with several connections (broker.upstream_connections)"
    )
    return [Finding("tcp buffers", "warning", text, advice)]


def _judge_model(measured: LinkMeasurements, per_second: float) -> list[Finding]:
    assert measured.status is not None
    num = measured.status.num_parameters
    seconds = num * PARAMETER_BYTES / per_second
    if not num or (measured.bytes_moved < BLOB_BYTES_WANTED and seconds <= JOIN_SECONDS):
        return []
    text = f"{amount(num)} parameters take {seconds_text(seconds)} to download"
    if seconds <= JOIN_SECONDS:
        return [Finding("model", "ok", text)]
    advice = "every new worker waits this long: use a relay in this region, which caches the download"
    return [Finding("model", "warning", text, advice)]


def judge_events(measured: LinkMeasurements, timeout_seconds: float) -> list[Finding]:
    """Check that notifications arrive. Without them, clients react seconds later."""
    if measured.welcome is None:
        return []
    if measured.has_notification:
        return [Finding("events", "ok", "notifications arrive")]
    advice = "the port is open but silent: is it the broker's third port, and is --timeout above "
    return [
        Finding("events", "wrong", f"no notification within {timeout_seconds:g} s", f"{advice}broker.beat_seconds?")
    ]


def judge_machine(machine: LocalMachine, status: Status | None) -> list[Finding]:
    """Compare this machine's free memory and disk space with a worker's needs."""
    num = 0 if status is None else status.num_parameters
    checks = (
        ("memory here", machine.memory_free_bytes, num * MEMORY_BYTES_PER_PARAMETER, "a worker"),
        ("disk here", machine.disk_free_bytes, num * DISK_BYTES_PER_PARAMETER, "checkpointing"),
    )
    found = []
    for check, free, needed, what in checks:
        if free is None:
            continue
        text = f"{bytes_text(free)} free"
        if needed:
            text += f"; {what} of {amount(num)} parameters needs about {bytes_text(needed)}"
        is_enough = free >= needed
        advice = "" if is_enough else "use a larger machine, or free up space, before you start a worker here"
        found.append(Finding(check, "ok" if is_enough else "warning", text, advice))
    return found


def judge_store(status: Status) -> list[Finding]:
    """Check the store usage that the broker reports."""
    store = status.store
    if store is None:
        return []
    text = f"{bytes_text(store.stored_bytes)} stored, {bytes_text(store.disk_free_bytes)} free on the broker's disk"
    if store.disk_free_bytes < store.disk_free_bytes_min:
        advice = (
            f"uploads wait below {bytes_text(store.disk_free_bytes_min)} (broker.disk_free_bytes_min): free disk space"
        )
        return [Finding("store", "wrong", text, advice)]
    room = math.inf if store.stored_bytes_max is None else round((1 - OUTER_RESERVE_FRACTION) * store.stored_bytes_max)
    if store.stored_bytes >= room:
        advice = f"contributions wait at {bytes_text(room)}, 95 % of broker.stored_bytes_max: raise it"
        return [Finding("store", "wrong", text, advice)]
    return [Finding("store", "ok", text)]


def judge_run(status: Status) -> list[Finding]:
    """Return the broker's alerts as findings."""
    return [Finding("run", "warning", line) for line in alert_lines(status)]


def judge_broker(
    measured: LinkMeasurements, machine: LocalMachine, timeout_seconds: float, *, is_relay: bool = False
) -> list[Finding]:
    """Run all checks that need reachable ports."""
    found = judge_answer(measured, timeout_seconds, is_relay=is_relay)
    status = measured.status
    if status is None:
        return found
    limits = status.limits or Limits()
    found += [*judge_versions(measured, machine.version), *judge_round_trip(measured, limits), *judge_clock(measured)]
    if not measured.refusal:
        found += [*judge_bandwidth(measured, limits), *judge_events(measured, timeout_seconds)]
        found += judge_tcp_buffers(measured, limits, machine.tcp_buffers)
        found += judge_congestion_control(measured, machine.congestion_control)
    return [*found, *judge_store(status), *judge_run(status)]


def is_healthy(findings: Iterable[Finding]) -> bool:
    """Return whether no check failed. Warnings are allowed."""
    return all(finding.verdict != "wrong" for finding in findings)
