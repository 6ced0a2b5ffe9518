"""Errors of a host, and the remedies for what ssh reports."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from typing import Final

from isles.ops.format import printable
from isles.proto.errors import IslesError

TEXT_LENGTH_MAX: Final = 1000
EXIT_SSH: Final = 255
"""Exit code of ssh for its own failures. Any other is that of the remote command."""
EXIT_NOT_FOUND: Final = 127


class HostError(IslesError):
    """The connection to a host failed or broke. Another attempt may succeed."""


class SetupError(HostError):
    """A host cannot be used until the user has changed something."""


class LoginError(SetupError):
    """ssh did not log in, but might if it could ask for a password, a passphrase or trust in a new host key."""


def one_line(text: str) -> str:
    """Make a host's text safe for the terminal: one line of bounded length, without control characters."""
    return printable(" ".join(text[: 4 * TEXT_LENGTH_MAX].split()))[:TEXT_LENGTH_MAX]


def explain_exit(code: int | None, output: str, arguments: Sequence[str]) -> HostError:
    """Build the error for an ssh process that ended with this code and standard error.

    `arguments` are those with which the user reaches the host, such as `-p 2222 me@gpu1`.
    """
    lines = [line for line in map(one_line, output.splitlines()) if line]
    last, target = lines[-1].rstrip(".") if lines else "", shlex.join(arguments)
    if code not in (EXIT_SSH, None) and code >= 0:
        if (code == EXIT_NOT_FOUND and "python3" in output) or "python3: Command not found" in output:  # sh, csh
            return SetupError(
                "No python3 was found. Install Python 3 there (on Debian and Ubuntu: apt install python3), on the "
                "PATH of non-interactive shells."
            )
        return SetupError(
            f"The remote command ended with exit code {code}{f': {last}' if last else ''}. Check that "
            f"`ssh {target} python3 -V` prints 3.6 or newer."
        )
    if "HOST IDENTIFICATION HAS CHANGED" in output:
        return SetupError(
            f"Its host key has changed. If the machine was reinstalled, run `ssh {target}` and remove the old key as "
            "ssh describes."
        )
    if "Host key verification failed" in output:
        return LoginError(f"Its host key is not known. Run `ssh {target}` once, and check and accept the key.")
    if re.search(r"Permission denied \(|Too many authentication failures", output):
        return LoginError(
            f"The login was refused ({last}). Check the user name, load your key with `ssh-add`, or install it with "
            "`ssh-copy-id`."
        )
    if "Could not resolve hostname" in output:
        return HostError(f"{last.removeprefix('ssh: ')}. Check the spelling, or add the host to your ssh config.")
    if re.search(r"bad configuration option|Can't open user config|Bad owner or permissions", output, re.IGNORECASE):
        return SetupError(f"{last}. Correct your ssh config.")
    reason = last.removeprefix("ssh: ") or "The connection was closed"
    return HostError(f"{reason[:1].upper()}{reason[1:]}. Check that the machine is up and `ssh {target}` works.")
