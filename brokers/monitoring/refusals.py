"""Remember which clients were refused, so that the status names them. Pure; not persisted."""

from collections import defaultdict
from typing import Final, NamedTuple

from isles.brokers.monitoring.alerts import few_names
from isles.proto.errors import printable
from isles.proto.messages import WarningInfo
from isles.proto.observability.alert import Alert
from isles.proto.runtime.advice import filtered, truncated

SHOWN_SECONDS: Final = 3600.0
"""How long a refusal is shown after the last attempt. A refused process exits, and may never come back."""
CLIENTS_MAX: Final = 256
ALERTS_MAX: Final = 16
"""Clients choose their names and regions, so they could otherwise fill the memory and crowd out other alerts."""
REASON_MAX: Final = 1000


class Client(NamedTuple):
    """A refused client. Whatever is unknown is empty."""

    role: str = ""
    name: str = ""
    region: str = ""


class _Refusal(NamedTuple):
    reason: str
    since_unix: float
    last_unix: float


class Refusals:
    """The clients that were refused and have not joined since."""

    def __init__(self) -> None:
        self._refused: dict[Client, _Refusal] = {}

    def record(self, client: Client, reason: str, unix: float) -> bool:
        """Record a refusal. Return whether it is news, since a supervisor is refused every second."""
        self._forget_old(unix)
        before = self._refused.get(client)
        if before is None and len(self._refused) >= CLIENTS_MAX:
            unknown = next((one for one in self._refused if not one.role), None)
            if unknown is None or not client.role:
                return False
            del self._refused[unknown]  # anyone can present keys, which must not hide a refused worker
        self._refused[client] = _Refusal(reason, before.since_unix if before else unix, unix)
        return before is None or before.reason != reason

    def admit(self, client: Client, key_name: str) -> None:
        """Forget the refusals that a join answers. Only a worker is sure to keep its name at its next start."""
        for one in list(self._refused):
            is_alike = one.region == client.region and one.role in ("", client.role)
            is_same = is_alike and (client.role != "worker" or one.name in ("", client.name))
            if is_same or (key_name and one.name == key_name and not one.region):
                del self._refused[one]

    def forget(self, client: Client) -> None:
        self._refused.pop(client, None)

    def infos(self, unix: float) -> list[WarningInfo]:
        """Return one alert for each role in each region, with its newest reason."""
        self._forget_old(unix)
        groups: dict[tuple[str, str], dict[str, _Refusal]] = defaultdict(dict)
        for client, refusal in self._refused.items():
            groups[client.role, client.region][client.name] = refusal
        return [_info(*group, refusals) for group, refusals in groups.items()][:ALERTS_MAX]

    def _forget_old(self, unix: float) -> None:
        self._refused = {client: one for client, one in self._refused.items() if unix - one.last_unix < SHOWN_SECONDS}


def _info(role: str, region: str, refusals: dict[str, _Refusal]) -> WarningInfo:
    names, kind = [name for name in refusals if name], role or "process"
    who = f"{kind} {few_names(names)}" if names else f"{'an' if kind[0] in 'aeiou' else 'a'} {kind}"
    where = f" in region {region}" if region else ""
    newest = max(refusals, key=lambda name: (bool(name), refusals[name].last_unix))
    reason = truncated(filtered(refusals[newest].reason, printable), REASON_MAX)
    alert = Alert(printable(f"The broker refused {who}{where}."), reason)
    return alert.info("client.refused", region, min(one.since_unix for one in refusals.values()))
