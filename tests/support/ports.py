"""Ports for servers that a test starts, or restarts, on a known address. Prefer port 0 where a server allows it.

Each xdist worker has a range of its own, so that no other worker takes a port between its choice and its use. The
ranges lie below the ports that `isles up` chooses, and below the ephemeral ports of clients.
"""

import os
import secrets
import socket

from isles.ops.run_dir import FIRST_PORTS
from isles.proto.transport.address import Address

HOST = "127.0.0.1"
ALL_PORTS = range(10_000, FIRST_PORTS.start)


def worker_ports(environment):
    """Return the range of the xdist worker with these environment variables."""
    number = int(environment.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    num_workers = int(environment.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    size = len(ALL_PORTS) // num_workers
    start = number % num_workers * size  # a worker that replaces a crashed one has a higher number
    return ALL_PORTS[start : start + size]


def is_free(port):
    with socket.socket() as probe:
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True


class Allocator:
    """Goes round a range, so that a port is not given out again while a stopped server may still return to it."""

    def __init__(self, ports):
        self._ports = ports
        self._position = secrets.randbelow(len(ports))  # keeps two test sessions on one machine apart

    def take(self, count):
        for _ in self._ports:
            ports = list(self._ports[self._position : self._position + count])
            self._position = (self._position + len(ports)) % len(self._ports)
            if len(ports) == count and all(map(is_free, ports)):
                return ports
        raise AssertionError(f"There are no {count} consecutive free ports in {self._ports}.")


_ALLOCATOR = Allocator(worker_ports(os.environ))


def free_ports(count):
    """Return `count` consecutive free ports."""
    return _ALLOCATOR.take(count)


def free_address():
    """Return a free address for a broker or relay."""
    return Address(HOST, *free_ports(3))
