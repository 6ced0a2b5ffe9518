"""Warn about the faults of a link that only its owner can fix: closed ports, and packet loss without BBR."""

from typing import Final

from isles.proto.messages import Message, VersionReply
from isles.proto.observability.logs import Logger
from isles.proto.transport.link_state import LinkState, TcpSample, closed_ports_alert

BBR_COMMAND: Final = "sysctl -w net.ipv4.tcp_congestion_control=bbr"
LOSS_FRACTION_MIN: Final = 1e-4
"""Share of retransmitted packets below which loss is not blamed. Cubic causes some itself, to find a link's rate."""
LONG_RTT_SECONDS: Final = 0.01
"""On a shorter path, any congestion control recovers from a loss quickly."""
QUEUED_RTT_FACTOR: Final = 1.25
"""A round trip above this multiple of the minimum shows a queue. The link is then full, and BBR would not help."""
SAMPLE_SECONDS_MAX: Final = 2.0
"""Longest time for which one sample stands."""
THROTTLED_SECONDS_MIN: Final = 20.0
"""Total time for which loss must have slowed uploads before the warning."""
BUSY_FRACTION: Final = 0.4
"""Share of all time above which such uploads limit any run, since downloads take about as long."""
COSTLY_FRACTION: Final = 0.05
"""The same share while transfers set the sync interval, which then leaves the uplink idle most of the time."""


def tolerates_loss(congestion_control: str) -> bool:
    return congestion_control.startswith("bbr")


class LinkWarnings:
    """Logs the faults of one client's link. Use it from one thread."""

    def __init__(self, role: str, log: Logger, now: float) -> None:
        self._role = role
        self._log = log
        self._closed_ports: tuple[str, ...] = ()
        self._began_at = self._checked_at = now
        self._throttled_seconds = 0.0
        self._is_sync_costly = False
        self._has_advised = False

    def see(self, message: Message) -> None:
        """Note from a received message whether transfers may be what sets the run's sync interval."""
        if isinstance(message, VersionReply) and message.choices.merge_rule:
            self._is_sync_costly = message.choices.interval_limit in ("link", "budget")

    def check(self, link: LinkState, now: float) -> None:
        """Log what is new about the link. Call after each poll."""
        if link.closed_ports != self._closed_ports:
            self._closed_ports = link.closed_ports
            if link.closed_ports:
                text = closed_ports_alert(f"This {self._role}", link.closed_ports).text
                self._log.warning("port.closed", endpoints=list(link.closed_ports), text=text)
            else:
                self._log.info("port.opened")
        seconds, self._checked_at = min(SAMPLE_SECONDS_MAX, now - self._checked_at), now
        if self._has_advised or link.tcp is None or not _is_throttled(link.tcp):
            return
        self._throttled_seconds += seconds
        fraction = COSTLY_FRACTION if self._is_sync_costly else BUSY_FRACTION
        if self._throttled_seconds >= max(THROTTLED_SECONDS_MIN, fraction * (now - self._began_at)):
            self._advise(link.tcp)

    def _advise(self, tcp: TcpSample) -> None:
        self._has_advised = True
        loss, name = tcp.num_retransmitted / tcp.num_sent, tcp.congestion_control
        relay = "give this relay more" if self._role == "relay" else "use a relay in this region with several"
        text = (
            f"Packet loss slows this {self._role}'s uploads: {100 * loss:.2g} % are lost at a round trip of "
            f"{1000 * tcp.min_rtt_seconds:.0f} ms, and TCP's {name} takes that for congestion. Run `{BBR_COMMAND}` as "
            f"root at both ends and restart isles there, or {relay} connections (--upstream-connections). "
            "To keep BBR after a reboot, also set it in /etc/sysctl.d."
        )
        self._log.warning("link.lossy", congestion_control=name, loss_fraction=round(loss, 5), text=text)


def _is_throttled(tcp: TcpSample) -> bool:
    """Return whether losses keep the congestion window too small to fill the link."""
    has_room = LONG_RTT_SECONDS <= tcp.rtt_seconds < QUEUED_RTT_FACTOR * tcp.min_rtt_seconds
    is_lossy = tcp.num_retransmitted > LOSS_FRACTION_MIN * tcp.num_sent > 0
    return tcp.is_window_full and has_room and is_lossy and not tolerates_loss(tcp.congestion_control)
