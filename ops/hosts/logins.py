"""Log in to all hosts before a run starts, while prompts can still use the terminal and before any long download."""

from __future__ import annotations

import os
import termios
import threading
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

import click

from isles.ops.hosts.errors import HostError, LoginError
from isles.ops.hosts.host_list import Host
from isles.ops.hosts.messages import Facts
from isles.ops.hosts.ssh import SshConnection


@dataclass(frozen=True)
class Login:
    """A connection on which the bootstrap program waits for its first request."""

    connection: SshConnection
    facts: Facts

    @property
    def description(self) -> str:
        gpus = ", ".join(f"{count} x {name}" for name, count in Counter(self.facts.gpus).items())
        return f"{self.facts.system} {self.facts.machine}, {gpus or 'no NVIDIA GPU'}"


def log_in(host: Host, ssh_config: str, should_stop: threading.Event, *, may_prompt: bool = False) -> Login:
    """Connect to a host. Raises HostError."""
    connection = SshConnection(host, ssh_config, should_stop, may_prompt=may_prompt)
    try:
        return Login(connection, connection.log_in())
    except BaseException:
        connection.close()
        raise


class Logins:
    """The outcome of the first attempt for each host, until its link takes it."""

    def __init__(self) -> None:
        self.outcomes: dict[Host, Login | HostError] = {}

    def try_all(self, hosts: Mapping[str, Host], ssh_config: str) -> None:
        """Try the hosts in parallel. On a terminal, those that need a prompt are then tried again, one at a time."""
        should_stop = threading.Event()
        untried = [host for host in hosts.values() if host not in self.outcomes]

        def attempt(host: Host, *, may_prompt: bool = False) -> None:
            try:
                self.outcomes[host] = log_in(host, ssh_config, should_stop, may_prompt=may_prompt)
            except HostError as error:
                self.outcomes[host] = error

        with ThreadPoolExecutor(max(1, len(untried))) as pool:
            try:
                list(pool.map(attempt, untried))
            except BaseException:
                should_stop.set()
                raise
        for host in untried:
            if isinstance(self.outcomes[host], LoginError) and _is_in_foreground():
                modes = termios.tcgetattr(0)
                try:
                    attempt(host, may_prompt=True)
                finally:
                    termios.tcsetattr(0, termios.TCSANOW, modes)  # ssh leaves the echo off if it is killed at a prompt
            if isinstance(login := self.outcomes[host], Login):
                click.echo(f"host {host.worker}: {login.description}", err=True)

    def close(self) -> None:
        """Close the connections that no link has taken."""
        while self.outcomes:
            if isinstance(login := self.outcomes.popitem()[1], Login):
                login.connection.close()


def _is_in_foreground() -> bool:
    """Return whether a user can answer prompts. A background job would be stopped by one."""
    with suppress(OSError):
        return os.tcgetpgrp(0) == os.getpgrp()
    return False
