"""Client-side handshake state machine: decides when to retry, switch keys or give up. No I/O.

libzmq retries silently and indefinitely. This module uses its monitor events to decide:

- Whether access is permanently denied, and why (`denial`).
- Which of the broker's public keys to use. They are tried in turn.
- Whether to use IPv6 or IPv4. libzmq tries only a name's first address, but a name such as `localhost` has both
  kinds and the broker may listen on only one.
- Which sockets to reopen. libzmq stops reconnecting after a protocol error, such as one corrupt byte.

A broker with a different key disconnects silently, and so does a port forwarder whose broker is down. The key is
therefore reported as wrong only after two keyless probes find a broker that requires keys, with only failures on all
three sockets in between.
"""

from enum import StrEnum
from typing import Final

from isles.proto.auth.keys import ClientKey
from isles.proto.messages import Channel
from isles.proto.runtime.advice import advised
from isles.proto.transport.link_state import ChannelWatch

REFUSALS_MIN: Final = 3
"""Consecutive refusals on one socket before access counts as denied."""
REFUSED_SECONDS: Final = 3.0
"""Time that refusals must persist. A new key reaches the broker at its next tick, and a relay one heartbeat later."""
TURNS_MIN: Final = 2
"""Times that every broker key must fail on every socket before a probe is sent."""
PROBES_MIN: Final = 2
"""Probes that must find a broker with keys, with failures in between, before reporting a key mismatch."""
SWITCH_SECONDS: Final = 0.2
"""Delay before trying the next broker key, equal to libzmq's reconnect interval."""
CUT_SECONDS_MAX: Final = 5.0
"""A handshake that fails later than this has timed out, for example on a broker blocked by its disk. A key mismatch
fails immediately.
"""
MISSES_MIN: Final = 1
"""Failed attempts per socket before switching address family. Grows by one with each switch."""
MISSES_MAX: Final = 4
"""Cap on that number, so that a broker that starts late is found within seconds."""
MISSES_PROVEN: Final = 20
"""Failed attempts before leaving an address family that has worked, since the broker will probably return there."""
GIVEN_UP_SECONDS: Final = 0.2
"""Delay before reopening a disconnected socket. libzmq reports a retry at once, so by then it has given up."""


class Outcome(StrEnum):
    """A connection event from a socket monitor."""

    CONNECTED = "connected"
    """The handshake begins."""
    OPENED = "opened"
    """The handshake is done."""
    REFUSED = "refused"
    """The client's key is unknown or revoked."""
    MISMATCHED = "mismatched"
    """One side has keys and the other has none."""
    CUT = "cut"
    """The connection closed during the handshake."""
    LOST = "lost"
    RETRIED = "retried"
    """libzmq is reconnecting automatically."""


class HandshakeState:
    """Handshake state of a client's three sockets."""

    def __init__(self, key: ClientKey | None, *, has_name: bool = False) -> None:
        """Initialise the state. `has_name` is true if the broker's host is a DNS name."""
        self.denial: str | None = None
        """Reason why access is permanently denied, if it is."""
        self.wants_probe = False
        """Whether the driver should run a keyless probe and pass the result to `probed`."""
        self.uses_ipv6 = True
        """Whether to prefer IPv6. libzmq falls back to IPv4 if the name has no IPv6 address."""
        self.channels = ChannelWatch()
        self._has_name = has_name
        self._num_missed = 0
        self._misses_max = MISSES_MIN
        self._key = key
        self._key_index = 0
        self._connected_at: dict[Channel, float] = {}
        self._due_at: dict[Channel, float] = {}
        self._switch_at: float | None = None
        self._refusals: dict[tuple[Channel, Outcome], list[float]] = {}
        """Times of consecutive refusals."""
        self._cut: set[Channel] = set()
        self._num_turns = 0
        self._num_probes = 0

    @property
    def broker_key(self) -> str | None:
        """The broker public key to try, or None without keys."""
        return None if self._key is None else self._key.broker[self._key_index]

    def handle(self, channel: Channel, outcome: Outcome, now: float) -> None:
        """Process one socket monitor event."""
        if self.denial is not None:
            return
        if outcome is not Outcome.OPENED:
            self.channels.lost(channel, now)
        match outcome:
            case Outcome.CONNECTED:
                self._connected_at[channel] = now
                self._num_missed = 0
                self._due_at.pop(channel, None)
            case Outcome.OPENED:
                self.channels.opened(channel, now)
                self._handle_opened(channel)
            case Outcome.LOST:
                self._due_at.setdefault(channel, now + GIVEN_UP_SECONDS)
            case Outcome.RETRIED:
                self._due_at.pop(channel, None)
                self._handle_miss(now)
            case Outcome.CUT:
                self._handle_aborted(channel, now)
            case Outcome.REFUSED | Outcome.MISMATCHED:
                self._handle_refusal(channel, outcome, now)

    def due(self, now: float) -> set[Channel]:
        """Return the channels to reopen now, and clear their deadlines."""
        if self._key is not None and self._switch_at is not None and now >= self._switch_at:
            self._switch_at = None
            self._key_index = (self._key_index + 1) % len(self._key.broker)
            self._due_at = dict.fromkeys(Channel, now)
        due = {channel for channel, at in self._due_at.items() if now >= at}
        for channel in due:
            del self._due_at[channel]
            self.channels.lost(channel, now)
        return due

    def wait(self, now: float) -> float | None:
        """Return the seconds until `due` should be called, or None if nothing is scheduled."""
        if self.denial is not None:
            return None
        times = [*self._due_at.values()] + ([] if self._switch_at is None else [self._switch_at])
        return max(0.0, min(times) - now) if times else None

    def probed(self, *, has_keys: bool) -> None:
        """Record whether the probe found a broker that requires keys."""
        if not self.wants_probe:  # a handshake has proved the key meanwhile, or the key has changed
            return
        self.wants_probe = False
        self._num_turns = 0
        self._cut = set()
        self._num_probes = self._num_probes + 1 if has_keys else 0
        if self._num_probes < PROBES_MIN:
            return
        if self._key is not None and self._key.is_owners:
            self.denial = (
                f"this broker requires a key. Create one on the broker's machine ({advised('keys', 'new')}) and pass "
                "its file with --key. A broker without --keys admits only the user who started it, and has another "
                f"key than {self._key.path}."
            )
        else:
            self.denial = (
                f"Broker key mismatch: {self._key_label()} was made for a different broker, or the broker's key has "
                "changed. Copy the key file from the broker's key folder again, or check the address. If the broker "
                "has no --keys, pass no key."
            )

    def adopt(self, key: ClientKey, now: float) -> None:
        """Switch to a reloaded key, and reopen the sockets if the client's key pair changed."""
        if self._key is None or key.public != self._key.public:
            self._due_at = dict.fromkeys(Channel, now)
        kept = self.broker_key
        self._key = key
        self._key_index = key.broker.index(kept) if kept in key.broker else 0
        self._refusals.clear()
        self._reset_key_search()

    # -------------------------------------------------------------------------------------------------------- internals

    def _handle_miss(self, now: float) -> None:
        if Channel.CONTROL in self.channels.opened_at:  # the address family is right, and this port is closed
            return
        self._num_missed += 1
        if not self._has_name or self._num_missed < self._misses_max * len(Channel):
            return
        self._num_missed, self._misses_max = 0, min(MISSES_MAX, self._misses_max + 1)
        self.uses_ipv6 = not self.uses_ipv6
        self._due_at = dict.fromkeys(Channel, now)

    def _handle_opened(self, channel: Channel) -> None:
        self._misses_max = MISSES_PROVEN
        self._due_at.pop(channel, None)
        self._refusals = {place: times for place, times in self._refusals.items() if place[0] is not channel}
        self._reset_key_search()

    def _reset_key_search(self) -> None:
        self._cut = set()
        self._num_turns = self._num_probes = 0
        self._switch_at = None
        self.wants_probe = False

    def _handle_aborted(self, channel: Channel, now: float) -> None:
        is_late = now - self._connected_at.get(channel, now) > CUT_SECONDS_MAX
        if self._key is None or self._switch_at is not None or is_late:
            return
        self._cut.add(channel)
        if self._cut != set(Channel):
            return
        self._cut = set()
        if self._key_index == len(self._key.broker) - 1:
            self._num_turns += 1
        if len(self._key.broker) > 1:
            self._switch_at = now + SWITCH_SECONDS
        self.wants_probe = self.wants_probe or self._num_turns >= TURNS_MIN

    def _handle_refusal(self, channel: Channel, outcome: Outcome, now: float) -> None:
        self._reset_key_search()  # a refusal shows that the broker key was correct
        times = self._refusals.setdefault((channel, outcome), [])
        times.append(now)
        is_early = outcome is Outcome.REFUSED and now - times[0] < REFUSED_SECONDS
        if is_early or len(times) < REFUSALS_MIN:
            return
        if outcome is Outcome.REFUSED and self._key is not None and self._key.invite is not None:
            command = "isles invite --with-relay" if self._key.role == "relay" else "isles invite"
            self.denial = (
                f"{self._key_label()} is not in the allow-list of this broker. Write a new invite on the broker's "
                f"machine (`{command}`) and restart with it."
            )
        elif outcome is Outcome.REFUSED:
            self.denial = (
                f"{self._key_label()} is not in the allow-list of this broker. Create a key on the broker's machine "
                f"({advised('keys', 'new')}) and restart with its file."
            )
        elif self._key is None:
            self.denial = "this broker requires a key."
        else:
            self.denial = "this broker authenticates nobody, so it is probably another program. Check the address."

    def _key_label(self) -> str:
        assert self._key is not None
        return f"the key of {self._key.role} {self._key.name}"
