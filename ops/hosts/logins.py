"""Log in to all hosts before a run starts, while prompts can still use the terminal and before any long download."""

import os
import termios
import threading
from collections import Counter
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import click

from isles.ops.hosts.errors import HostError, LoginError
from isles.ops.hosts.host_list import Host
from isles.ops.hosts.messages import Facts
from isles.ops.hosts.ssh import LOGIN_SECONDS, SshConnection, SshRoute

MASTER_SECONDS: Final = 10.0
"""Time for a login through the user's ControlMaster when the host is probably out of reach."""


@dataclass(frozen=True)
class Login:
    """A connection on which the bootstrap program waits for its first request."""

    connection: SshConnection
    facts: Facts

    @property
    def description(self) -> str:
        gpus = ", ".join(f"{count} x {name}" for name, count in Counter(self.facts.gpus).items())
        return f"{self.facts.system} {self.facts.machine}, {gpus or 'no NVIDIA GPU'}"


def log_in(route: SshRoute, should_stop: threading.Event, *, may_prompt: bool = False) -> Login:
    """Connect to a host. Raises HostError.

    A connection of its own comes first, since the user's ControlMaster may have lost its link without noticing. That
    serves where a new login fails, as with a second factor.
    """
    try:
        return _log_in(SshConnection(route, should_stop, may_prompt=may_prompt), LOGIN_SECONDS)
    except HostError as error:
        is_refused = isinstance(error, LoginError)
        if may_prompt or should_stop.is_set() or not (route.has_master() or (is_refused and route.has_jump_host())):
            raise
        with suppress(HostError):
            seconds = LOGIN_SECONDS if is_refused else MASTER_SECONDS
            return _log_in(SshConnection(route, should_stop, may_share=True), seconds)
        raise


def _log_in(connection: SshConnection, seconds: float) -> Login:
    try:
        return Login(connection, connection.log_in(seconds))
    except BaseException:
        connection.close()
        raise


class Logins:
    """The outcome of the first attempt for each host, until its link takes it."""

    def __init__(self) -> None:
        self.outcomes: dict[Host, Login | HostError] = {}

    def try_all(
        self, hosts: Mapping[str, Host], ssh_config: str, python: str = "", forwarded: Collection[str] = ()
    ) -> None:
        """Try the hosts in parallel. On a terminal, those that need a prompt are then tried again, one at a time."""
        should_stop = threading.Event()
        untried = [host for host in hosts.values() if host not in self.outcomes]

        def attempt(host: Host, *, may_prompt: bool = False) -> None:
            try:
                self.outcomes[host] = log_in(SshRoute(host, ssh_config, python), should_stop, may_prompt=may_prompt)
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
                if unset := [name for name in login.facts.unset if name not in forwarded]:
                    click.echo(
                        f"hint: isles does not get {', '.join(unset)} on {host.worker}, because only interactive "
                        "shells export that there. Move the lines to the top of ~/.bashrc, or to ~/.zshenv.",
                        err=True,
                    )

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
