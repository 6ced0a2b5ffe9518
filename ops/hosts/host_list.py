"""Parse `--hosts`: entries of the form `[REGION=][USER@]HOST[:PORT][/GPUS]`, or `@FILE` with such entries."""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from isles.proto.errors import ConfigError, shown
from isles.proto.run.ids import NAME_LENGTH_MAX, is_name
from isles.proto.runtime.digests import digest_of
from isles.proto.runtime.text_files import decode_text
from isles.proto.transport.address import PORT_MAX

DEFAULT_REGION: Final = "remote"
REGION_LENGTH_MAX: Final = 48
HOSTS_MAX: Final = 256
"""Each host takes a thread and an ssh process. A larger fleet should join with invites."""
FILE_BYTES_MAX: Final = 1 << 20

_ENTRY: Final = re.compile(
    r"(?:(?P<region>[^=]+)=)?(?:ssh://)?(?:(?P<user>\w[\w.@+-]*)@)?(?P<host>\w[\w.-]*|\[[0-9a-f:.]+\])"
    r"(?::(?P<port>\d{1,5}))?(?:/(?P<first>\d{1,3})(?:-(?P<last>\d{1,3}))?)?",
    re.ASCII | re.IGNORECASE,
)
"""Admits no leading dash, which ssh would read as an option, and no character that a ProxyCommand's shell expands."""


@dataclass(frozen=True)
class Host:
    """One entry of `--hosts`, which becomes one worker."""

    region: str
    address: str
    """A host name, an IP address or an alias from the ssh config."""
    user: str = ""
    port: int = 0
    gpus: range = range(0)
    """Indices of the GPUs to use; empty for all."""

    @property
    def destination(self) -> str:
        return f"{self.user}@{self.address}" if self.user else self.address

    @property
    def ssh_arguments(self) -> list[str]:
        return [*(["-p", str(self.port)] if self.port else []), self.destination]

    @property
    def worker(self) -> str:
        """The learner ID. It depends on this entry alone, so it stays the same when others are added or removed."""
        parts = [self.region, self.address, str(self.port or ""), f"gpu{self.gpus[0]}" if self.gpus else ""]
        name = re.sub(r"[^a-z0-9._-]+|\.(?=rank\d+$)", "-", "-".join(filter(None, parts)).lower()).rstrip("._-")
        if len(name) > NAME_LENGTH_MAX:
            return f"{name[: NAME_LENGTH_MAX - 9]}-{digest_of(name.encode())[:8]}"
        return name


def read_hosts(text: str) -> dict[str, Host]:
    """Return the hosts by learner ID, reading the file if `text` is `@FILE`. Raises ConfigError."""
    source = f"--hosts {text}" if text.startswith("@") else "--hosts"
    lines = _read_file(Path(text[1:]).expanduser()).splitlines() if text.startswith("@") else [text]
    hosts: dict[str, Host] = {}
    for line in lines:
        for entry in re.sub(r"\s*=\s*", "=", line.partition("#")[0]).split(","):
            if not entry.strip():
                continue
            host = _parse(entry.strip(), source)
            if host.worker in hosts:
                raise ConfigError(
                    f"{source} names {host.address} twice. For several workers on one host, give each its GPUs, as in "
                    f"{host.address}/0,{host.address}/1."
                )
            hosts[host.worker] = host
    if len(hosts) > HOSTS_MAX:
        raise ConfigError(f"{source} names {len(hosts)} hosts, more than {HOSTS_MAX}. Use `isles invite` for the rest.")
    return hosts


def _parse(entry: str, source: str) -> Host:
    match = _ENTRY.fullmatch(entry)
    if match is None:
        raise ConfigError(
            f"{source}: {shown(entry)} is not a host. Write [REGION=][USER@]HOST[:PORT][/GPUS], as in "
            "eu=me@gpu2.example.com:2222/0-3, and put ssh options in your ssh config. A host cannot start with a dash."
        )
    region = (match["region"] or DEFAULT_REGION).lower()
    if not is_name(region) or len(region) > REGION_LENGTH_MAX:
        raise ConfigError(
            f"{source}: {shown(region)} is not a region name. Use up to {REGION_LENGTH_MAX} letters, digits and dashes."
        )
    if match["port"] and not 0 < int(match["port"]) <= PORT_MAX:
        raise ConfigError(f"{source}: {shown(entry)} has an invalid port. Use 1 to {PORT_MAX}.")
    gpus = range(int(match["first"]), int(match["last"] or match["first"]) + 1) if match["first"] else range(0)
    if match["first"] and not gpus:
        raise ConfigError(f"{source}: {shown(entry)} has an empty range of GPUs. Put the lower index first.")
    return Host(region, match["host"].strip("[]"), match["user"] or "", int(match["port"] or 0), gpus)


def _read_file(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"Cannot read the list of hosts {path} ({error.strerror}). Check the path.") from error
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(f"{path} is too long for a list of hosts. Give a text file with one host per line.")
    return decode_text(data, path)
