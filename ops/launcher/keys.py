"""Create one key per process of a local run, in its run folder.

Every user of a machine can connect to loopback, but only the owner can read the key files.
"""

import time
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

import click

from isles.ops.admin.key_delivery import Delivery, deliver
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.monitor.client import OPERATOR_NAME
from isles.proto.auth.key_files import client_file
from isles.proto.auth.keys import RELAY_KEYS_MAX, KeyRole

ROLES: Final[dict[str, KeyRole]] = {
    OPERATOR_NAME: "operator",
    "evaluator": "operator",
    "outer": "outer",
    "worker": "worker",
}
"""Keys that every run has. The `worker` key is for manually started workers."""
RELAY_ROLE: Final[KeyRole] = "relay"


def site_key_names(folder: Path, regions: Mapping[str, str], data: Mapping[str, object]) -> dict[str, str]:
    """Return each worker's key name in a run with private data, where the workers that share a key are one site.

    The workers of a region that read the same data share a key. It is named after the region, or after the first of
    them if the region's first worker reads other data. A worker that has a key already keeps it, as its ID is bound
    to that.

    Args:
        folder: The run's key folder.
        regions: Worker -> its region.
        data: Worker -> its own setting of the data, or None.
    """
    names: dict[tuple[str, object], str] = {}
    keys, found = KeyFolder(folder), {}
    for worker, region in regions.items():
        is_first = all(region != known for known, _ in names)
        is_taken = region in ROLES or region in regions or region.startswith("relay-")
        name = names.setdefault((region, data[worker]), region if is_first and not is_taken else worker)
        found[worker] = worker if keys.has_file(worker) else name
    return found


def unused_keys(folder: Path, used: Collection[str], workers: Collection[str] = ()) -> list[str]:
    """Return the other worker keys that are kept in the folder, as for an earlier start. An invite's is not.

    Up to 0.12.0, `--after` allowed the keys of local `workers` without copying their files.
    """
    keys = KeyFolder(folder)
    names = {key.name for key in keys.allowed() if key.role == "worker" and key.name not in used}
    return sorted(name for name in names if name in workers or keys.has_file(name))


def make_run_keys(folder: Path, workers: Iterable[str] = (), relays: Mapping[str, str] | None = None) -> Path:
    """Create any missing keys, including those of `workers`, and return the operator's key file.

    `relays` maps each worker to its relay, which also gets a key. Raises ConfigError or UsageError if the folder is
    damaged or not writable.
    """
    relays = relays or {}
    wanted = {**ROLES, **dict.fromkeys(workers, ROLES["worker"]), **dict.fromkeys(relays.values(), RELAY_ROLE)}
    dialled: dict[str, tuple[str, ...]] = {name: (relay,) for name, relay in relays.items()}
    # A relay has two keys during rotation.
    dialled[OPERATOR_NAME] = tuple(dict.fromkeys(relays.values()))[: RELAY_KEYS_MAX // 2]
    deliveries = [Delivery(name, role, relays=dialled.get(name, ())) for name, role in wanted.items()]
    keys = KeyFolder(folder)
    if keys.clear_if_lost():  # as when a container restarts with only its volume
        click.echo(
            f"The keys that {folder} pointed to are gone, so the run gets new ones. Replace any invites.", err=True
        )
    deliver(keys, deliveries, int(time.time()))
    return client_file(folder, OPERATOR_NAME)
