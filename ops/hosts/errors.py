"""Errors of a host, and the remedies for what ssh reports."""

import re
import shlex
from collections.abc import Sequence
from typing import Final

from isles.ops.format import printable
from isles.proto.config.credentials import REDACTED, redact
from isles.proto.errors import IslesError

TEXT_LENGTH_MAX: Final = 1000
EXIT_SSH: Final = 255
"""Exit code of ssh for its own failures. Any other is that of the remote command."""
EXIT_NOT_FOUND: Final = 127
NO_PYTHON: Final = "No python3 was found"
LINES_QUOTED: Final = 4
QUOTE_LENGTH_MAX: Final = 240

_COLOUR: Final = re.compile(r"\x1b\[[0-9;]*m")
_CREDENTIAL: Final = re.compile(
    r"(?P<label>\b\w*(?:token|passwd|password|secret|api_?key)(?:=|: )|\bBearer |\bhf_(?=\w{20})"
    r"|://(?=[^\s/@]+:[^\s/@]+@))[^\s@]+",
    re.IGNORECASE,
)


class HostError(IslesError):
    """The connection to a host failed or broke. Another attempt may succeed."""


class SetupError(HostError):
    """A host cannot be used until the user has changed something."""


class LoginError(SetupError):
    """ssh did not log in, but might if it could ask for a password, a passphrase or trust in a new host key."""


def one_line(text: str) -> str:
    """Make a host's text safe to show: one line of bounded length, without credentials or control characters."""
    words = redact(" ".join(text[: 4 * TEXT_LENGTH_MAX].split()))
    return printable(_CREDENTIAL.sub(rf"\g<label>{REDACTED}", words))[:TEXT_LENGTH_MAX]


def quote_output(*outputs: str) -> str:
    """Return the last lines of each output as a sentence with a space after it, or an empty string."""
    quotes = []
    for output in outputs:
        lines = [line for line in _COLOUR.sub("", output).splitlines() if re.search(r"\w", line)]
        quotes += [one_line(line)[:QUOTE_LENGTH_MAX].removeprefix("ssh: ") for line in lines[-LINES_QUOTED:]]
    return "".join(f"{quote} " if quote.endswith(tuple(".!?:,")) else f"{quote}. " for quote in quotes)


def explain_exit(code: int | None, errors: str, output: str, arguments: Sequence[str]) -> HostError:
    """Build the error for an ssh process that ended with this code, standard error and standard output.

    `arguments` are those with which the user reaches the host, such as `-p 2222 me@gpu1`.
    """
    words, target = quote_output(output, errors), shlex.join(arguments)
    if code == EXIT_NOT_FOUND and NO_PYTHON in errors:
        return SetupError(
            f"{words}Install Python 3 there (on Debian and Ubuntu: apt install python3), or give the full path of one "
            "with --host-python."
        )
    if code not in (EXIT_SSH, None) and code >= 0:
        return SetupError(
            f"The remote command ended with exit code {code}{f': {words}' if words else '. '}Check that "
            f"`ssh {target} echo ok` works without a terminal."
        )
    if "HOST IDENTIFICATION HAS CHANGED" in errors:
        return SetupError(
            f"{words}If the machine was reinstalled, run `ssh {target}` and remove the old key as ssh describes."
        )
    if "Host key verification failed" in errors:
        return LoginError(f"{words}Its host key is not known. Run `ssh {target}` once, and check and accept the key.")
    if re.search(r"Permission denied \(|Too many authentication failures", errors):
        return LoginError(
            f"{words}Check the user name, load your key with `ssh-add`, or install it with `ssh-copy-id`."
        )
    if "Could not resolve hostname" in errors:
        return HostError(f"{words}Check the spelling, or add the host to your ssh config.")
    if re.search(r"bad configuration option|Can't open user config|Bad owner or permissions", errors, re.IGNORECASE):
        return SetupError(f"{words}Correct your ssh config.")
    reason = re.sub(r"^connect\b", "Connect", words) or "The connection was closed. "
    return HostError(f"{reason}Check that the machine is up and `ssh {target}` works.")
