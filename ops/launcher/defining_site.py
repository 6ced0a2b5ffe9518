"""Choose the private data that defines a new run's labels and length, so that no race between the workers does."""

from collections.abc import Mapping

from isles.brokers.settings import BrokerSettings
from isles.ops.hosts.host_list import read_hosts
from isles.ops.settings import UpSettings
from isles.proto.config.loader import Config


def has_private_data(config: Config) -> bool:
    return bool(getattr(config.sections["task"], "private_data", False))


def defining_data(config: Config, worker_settings: Mapping[str, str]) -> str | None:
    """Return None for `--data`. If no worker reads that, return the first worker's own data."""
    if not has_private_data(config) or not any(key.endswith(".data") for key in worker_settings):
        return None
    up = config.section("up", UpSettings)
    paths = [worker_settings.get(f"{worker}.data") for worker in (*up.worker_ids, *read_hosts(up.hosts))]
    return paths[0] if paths and None not in paths else None


def waiting_flags(config: Config, worker_settings: Mapping[str, str], worker: str) -> list[str]:
    """Return the flag that keeps a worker with other data from starting the run."""
    defines_run = worker_settings.get(f"{worker}.data") == defining_data(config, worker_settings)
    return ["--await-run"] if has_private_data(config) and not defines_run else []


def awaits_all(config: Config, num_sites: int, *, has_epochs: bool) -> bool:
    """Return whether the first step must wait for all local sites although `--min-sites` is lower.

    The fastest sites would set the size of an epoch. `--min-sites 1` leaves that size to the defining data.
    """
    min_sites = config.section("broker", BrokerSettings).min_sites
    return has_private_data(config) and has_epochs and 1 < min_sites < num_sites
