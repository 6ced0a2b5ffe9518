"""Set up the relays of a local run: one per region, each with its own store, key and settings file."""

from isles.brokers.settings import BrokerSettings
from isles.ops.run_dir import RunFolder, State, atomic_write, choose_address, ports_of
from isles.ops.settings import LogSettings, UpSettings
from isles.proto.auth.key_files import client_file
from isles.proto.auth.proofs import is_available
from isles.proto.config.loader import Config
from isles.proto.runtime.extras import not_installed
from isles.proto.transport.address import Address


def check_relays(settings: UpSettings) -> None:
    """Raise ConfigError if relays are enabled but PyNaCl is missing."""
    if settings.relays and not is_available():
        raise not_installed("PyNaCl", "up.relays", "relay")


def choose_relay_addresses(state: State, settings: UpSettings, host: str) -> None:
    """Assign each relay an address in `state`, reusing its previous address if that is free.

    Raises UsageError if there are not enough free ports.
    """
    taken = set(ports_of(Address.parse(state.address)))
    chosen = {}
    for name in settings.relay_names.values():
        address = choose_address(state.relays.get(name, ""), host, frozenset(taken))
        taken |= set(ports_of(address))
        chosen[name] = str(address)
    state.relays = chosen


def write_relay_settings(folder: RunFolder, state: State, config: Config) -> None:
    """Write each relay's settings file: the broker's settings plus relay-specific overrides.

    Raises UsageError if a write fails.
    """
    settings, broker = config.section("up", UpSettings), config.section("broker", BrokerSettings)
    log = config.section("log", LogSettings).model_copy(update={"file": None})
    if settings.relays:
        folder.make_relays()
    for region, name in settings.relay_names.items():
        own = {
            "id": name,
            "region": region,
            "bind": f"tcp://{Address.parse(state.relays[name]).host}",
            "port": Address.parse(state.relays[name]).control_port,
            "store": folder.relay_store(name).resolve(),
            "keys": None,
            **dict.fromkeys(("health_port", "websocket_port", "websocket_bind", "websocket_url")),
            "upstream": state.address,
            "upstream_key": client_file(folder.keys.resolve(), name),
        }
        sections = {"broker": broker.model_copy(update=own), "log": log}
        atomic_write(folder.relay_config(name), Config(sections, {}).to_toml())
