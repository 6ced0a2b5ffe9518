"""Emulate slow links on one machine, with a network namespace per site and one routing process.

    site a -> TUN -> uplink of a (rate, queue) -> half a round trip -> downlink of b (rate, queue) -> TUN -> site b

All traffic between sites takes this path, so every system sees the same links. Traffic within a site bypasses it.
Requires Linux, root and the `ip` command.
"""

import fcntl
import heapq
import json
import os
import random
import select
import shutil
import struct
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Final, Self

MTU_BYTES: Final = 9000
"""A large MTU keeps 1 Gbit/s at 14,000 packets per second, which the emulator can sustain."""
QUEUE_BYTES: Final = 4 << 20
"""Size of each link's drop-tail queue, large enough that bursts lose few packets."""
PACKETS_MAX: Final = 64
"""Maximum packets read from one site before due packets are delivered."""
IDLE_SECONDS: Final = 0.5
LOSS_SEED: Final = 1
STOP_SECONDS: Final = 10.0
NETWORK: Final = "10.78.0"
DEVICE: Final = "link0"
"""Device name in each site's namespace."""
TUN_DEVICE: Final = "/dev/net/tun"
_SET_INTERFACE: Final = 0x400454CA
_IS_TUN, _NO_PREFIX = 0x1, 0x1000
_MEGABIT: Final = 1e6


@dataclass(frozen=True)
class Shape:
    """Link properties. Zero means no limit or no delay. Between two sites, the longer round trip applies."""

    bits_per_second: float = 0.0
    round_trip_seconds: float = 0.0
    loss_fraction: float = 0.0
    """Fraction of packets dropped regardless of queue space."""

    def __str__(self) -> str:
        if not self.bits_per_second:
            return "unlimited"
        lossy = f", {100 * self.loss_fraction:g} % lost" if self.loss_fraction else ""
        return f"{self.bits_per_second / _MEGABIT:,g} Mbit/s, {1000 * self.round_trip_seconds:.0f} ms{lossy}"


@dataclass
class Traffic:
    """Traffic on one link in one direction."""

    num_bytes: int = 0
    """Bytes including packet headers."""
    num_lost: int = 0
    busy_seconds: float = 0.0
    """Time that a rate-limited link spent sending."""
    queue_seconds_max: float = 0.0
    """Longest wait of a packet for the link."""


@dataclass(frozen=True)
class LinkTraffic:
    """Traffic on one site's link."""

    up: Traffic
    """From the site."""
    down: Traffic


def unsupported_reason() -> str:
    """Return why this machine cannot emulate links, or "" if it can."""
    if sys.platform != "linux":
        return "network namespaces need Linux"
    if os.geteuid() != 0:
        return "creating network namespaces needs root"
    if not os.access(TUN_DEVICE, os.R_OK | os.W_OK):
        return f"{TUN_DEVICE} cannot be opened"
    return "" if shutil.which("ip") else "there is no command `ip` (package iproute2)"


def address(site: int) -> str:
    """Return the IPv4 address of a site."""
    return f"{NETWORK}.{site + 1}"


# -------------------------------------------------------------------------------------------------- the other process


@dataclass
class Router:
    """Carries packets between the sites. Belongs to one thread."""

    descriptors: list[int]
    """File descriptor of each site's TUN device."""
    shapes: list[Shape] = field(default_factory=list)
    """Properties of each site's link."""
    _ups: list[_Direction] = field(default_factory=list)
    _downs: list[_Direction] = field(default_factory=list)
    _events: list[tuple[float, int, int, bytes, bool]] = field(default_factory=list)
    """(when, number, site, packet, whether it has passed the downlink of that site), the next one first."""
    _num_events: int = 0
    _rng: random.Random = field(default_factory=lambda: random.Random(LOSS_SEED))

    def __post_init__(self) -> None:
        self.shapes = [Shape() for _ in self.descriptors]
        self._ups, self._downs = ([_Direction() for _ in self.descriptors] for _ in range(2))

    def run(self, commands: int) -> None:
        """Route packets until EOF on the descriptor `commands`. Each line from it configures all links."""
        text = b""
        while True:
            wait = max(0.0, self._events[0][0] - time.monotonic()) if self._events else IDLE_SECONDS
            ready, _, _ = select.select([commands, *self.descriptors], [], [], min(wait, IDLE_SECONDS))
            for site, descriptor in enumerate(self.descriptors):
                if descriptor in ready:
                    self._take(site, descriptor)
            self._deliver(time.monotonic())
            if commands in ready:
                piece = os.read(commands, 4096)
                if not piece:
                    return
                *lines, text = (text + piece).split(b"\n")
                for line in lines:
                    self._apply_command(line)

    def _apply_command(self, line: bytes) -> None:
        """Apply a command and reply with the traffic since the last one. An empty command changes no link."""
        sites = zip(self._ups, self._downs, strict=True)
        print(json.dumps([{"up": asdict(up.traffic), "down": asdict(down.traffic)} for up, down in sites]), flush=True)
        for direction in (*self._ups, *self._downs):
            direction.traffic = Traffic()
        if shapes := json.loads(line):
            self.shapes = [Shape(**shape) for shape in shapes]

    def _take(self, site: int, descriptor: int) -> None:
        for _ in range(PACKETS_MAX):
            try:
                packet = os.read(descriptor, 1 << 16)
            except BlockingIOError:
                return
            target = packet[19] - 1  # the last byte of an IPv4 destination
            if packet[0] >> 4 == 4 and 0 <= target < len(self.descriptors):
                rate = self.shapes[site].bits_per_second
                sent_at = self._ups[site].take(time.monotonic(), packet, rate)
                loss_fraction = max(self.shapes[site].loss_fraction, self.shapes[target].loss_fraction)
                if loss_fraction and self._rng.random() < loss_fraction:
                    self._ups[site].traffic.num_lost += 1
                elif sent_at is not None:
                    seconds = max(self.shapes[site].round_trip_seconds, self.shapes[target].round_trip_seconds)
                    self._at(sent_at + seconds / 2, target, packet, is_down=False)

    def _deliver(self, now: float) -> None:
        while self._events and self._events[0][0] <= now:
            when, _, site, packet, is_down = heapq.heappop(self._events)
            if not is_down:
                arrived_at = self._downs[site].take(when, packet, self.shapes[site].bits_per_second)
                if arrived_at is not None:
                    self._at(arrived_at, site, packet, is_down=True)
                continue
            try:
                os.write(self.descriptors[site], packet)
            except BlockingIOError:
                self._downs[site].traffic.num_lost += 1

    def _at(self, when: float, site: int, packet: bytes, *, is_down: bool) -> None:
        self._num_events += 1
        heapq.heappush(self._events, (when, self._num_events, site, packet, is_down))


@dataclass
class _Direction:
    """One direction of a link, with its queue and traffic counters."""

    traffic: Traffic = field(default_factory=Traffic)
    free_at: float = 0.0
    """Time at which the queue will be empty."""

    def take(self, now: float, packet: bytes, rate: float) -> float | None:
        """Queue a packet and return the time it will have been sent, or None if the queue is full."""
        traffic = self.traffic
        begin = max(now, self.free_at) if rate else now
        if (begin - now) * rate > 8 * QUEUE_BYTES:
            traffic.num_lost += 1
            return None
        traffic.num_bytes += len(packet)
        if not rate:
            return now
        traffic.queue_seconds_max = max(traffic.queue_seconds_max, begin - now)
        traffic.busy_seconds += 8 * len(packet) / rate
        self.free_at = begin + 8 * len(packet) / rate
        return self.free_at


def _open_tun(name: str) -> int:
    descriptor = os.open(TUN_DEVICE, os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(descriptor, _SET_INTERFACE, struct.pack("16sH22x", name.encode(), _IS_TUN | _NO_PREFIX))
    return descriptor


def route(namespaces: list[str]) -> None:
    """Run the routing process: create the devices, move each to its site and forward packets."""
    descriptors = []
    for site, namespace in enumerate(namespaces):
        name = f"wan{os.getpid()}-{site}"
        descriptors.append(_open_tun(name))
        _ip("link", "set", "dev", name, "netns", namespace)
        _ip("-n", namespace, "link", "set", "dev", name, "name", DEVICE)
        _ip("-n", namespace, "addr", "add", f"{address(site)}/24", "dev", DEVICE)
        _ip("-n", namespace, "link", "set", "dev", DEVICE, "mtu", str(MTU_BYTES), "txqueuelen", "10000", "up")
    print("ready", flush=True)
    Router(descriptors).run(sys.stdin.fileno())


def _ip(*arguments: str) -> None:
    result = subprocess.run(["ip", *arguments], capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise SystemExit(f"`ip {' '.join(arguments)}` failed: {result.stderr.strip()}")


# ---------------------------------------------------------------------------------------------------- this process


class Sites:
    """Context manager that creates and removes the sites."""

    def __init__(self, num_sites: int) -> None:
        self.namespaces = [f"isles-wan-{os.getpid()}-{site}" for site in range(num_sites)]
        self._router: subprocess.Popen[str] | None = None

    def __enter__(self) -> Self:
        try:
            for namespace in self.namespaces:
                _ip("netns", "add", namespace)
                _ip("-n", namespace, "link", "set", "lo", "up")
            self._router = subprocess.Popen(
                [sys.executable, "-P", __file__, *self.namespaces],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,  # Linux shares a busy host's CPU time equally between sessions
            )
            self._answer("ready")
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def command(self, site: int, arguments: list[str]) -> list[str]:
        """Wrap a command so that it runs at a site."""
        return ["ip", "netns", "exec", self.namespaces[site], *arguments]

    def set_mtu(self, num_bytes: int) -> None:
        for namespace in self.namespaces:
            _ip("-n", namespace, "link", "set", "dev", DEVICE, "mtu", str(num_bytes))

    def shape(self, shape: Shape) -> tuple[int, int]:
        """Configure all links, and return the bytes sent and packets lost since the last command."""
        passed = self.shape_each([shape] * len(self.namespaces))
        lost = sum(one.up.num_lost + one.down.num_lost for one in passed)
        return sum(one.down.num_bytes for one in passed), lost

    def shape_each(self, shapes: Sequence[Shape] = ()) -> list[LinkTraffic]:
        """Configure each link if `shapes` is given, and return its traffic since the last command."""
        assert self._router is not None
        assert self._router.stdin is not None
        self._router.stdin.write(json.dumps([asdict(shape) for shape in shapes]) + "\n")
        self._router.stdin.flush()
        return [LinkTraffic(Traffic(**one["up"]), Traffic(**one["down"])) for one in json.loads(self._answer(""))]

    def _answer(self, wanted: str) -> str:
        assert self._router is not None
        assert self._router.stdout is not None
        line = self._router.stdout.readline().strip()
        if not line or (wanted and line != wanted):
            raise SystemExit("the routing process ended; see its message above")
        return line

    def close(self) -> None:
        """Remove the sites. Idempotent."""
        router, self._router = self._router, None
        if router is not None:
            if router.stdin is not None:
                router.stdin.close()
            try:
                router.wait(STOP_SECONDS)
            except subprocess.TimeoutExpired:
                router.kill()
                router.wait()
            if router.stdout is not None:
                router.stdout.close()
        for namespace in self.namespaces:
            subprocess.run(["ip", "netns", "del", namespace], capture_output=True, check=False)


if __name__ == "__main__":
    route(sys.argv[1:])
