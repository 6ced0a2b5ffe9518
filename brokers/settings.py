"""Settings of a home broker or relay process: addresses, keys, store folder and limits."""

from pathlib import Path
from typing import Annotated, Self

from pydantic import ConfigDict, Field, StringConstraints, field_serializer, model_validator

from isles.brokers.base.limits import Seconds
from isles.brokers.base.relay_limits import RelayingSettings
from isles.brokers.store.condition import ORPHAN_SECONDS
from isles.brokers.store.urls import BlobsUrl, IndexUrl, is_url
from isles.proto.config.traits import Flag
from isles.proto.runtime.advice import advised
from isles.proto.transport.address import Address, BrokerAddress, WebSocketAddress, is_loopback
from isles.proto.transport.connection_limits import CONNECTIONS_PER_KEY_MAX, WAITING_BYTES_MAX

BIND_PATTERN = r"^tcp://(\[[0-9a-fA-F:.]+\]|[A-Za-z0-9][A-Za-z0-9._-]*)$"


class BrokerSettings(RelayingSettings):
    """All settings of a broker process."""

    model_config = ConfigDict(hide_input_in_errors=True)

    store: Path = Field(default=Path("store"), description="Store folder. With an index URL, only a disposable cache.")
    index: str = Field(
        default="",
        repr=False,
        description="Shared index, as postgresql://USER@HOST/DATABASE?schema=RUN. Further brokers stand by.",
    )
    blobs: str = Field(default="", repr=False, description="Payloads of a shared index, as s3://BUCKET/PREFIX.")
    failover_seconds: Annotated[float, Field(ge=1, le=3600)] = Field(
        default=5.0,
        description="Time without a lease renewal after which a standby replaces the active broker, in seconds.",
    )
    orphan_seconds: Annotated[float, Field(ge=0, allow_inf_nan=False)] = Field(
        default=ORPHAN_SECONDS,
        description="Minimum time for which a shared store keeps objects that its index does not hold, in seconds.",
    )
    health_port: Annotated[int, Field(ge=1, le=65_535)] | None = Field(
        default=None, description="Port on the listen address for the HTTP probes /healthz and /active."
    )
    keys: Path | None = Field(
        default=None,
        description="Key folder created by `isles keys`, with the broker's key and allow-list. Without it, the "
        "broker listens only on loopback, and admits only the user who started it.",
    )
    bind: Annotated[str, StringConstraints(max_length=255, pattern=BIND_PATTERN)] = Field(
        default="tcp://127.0.0.1",
        description="Address to listen on, as tcp://HOST. Any address except loopback requires keys.",
    )
    port: Annotated[int, Field(ge=0, le=65_533)] = Field(
        default=7700, description="Control port. Bulk and events use the next two. 0 selects three free ports."
    )
    websocket_port: Annotated[int, Field(ge=1, le=65_535)] | None = Field(
        default=None,
        description="HTTP port that also carries all three channels, as WebSockets, for ws:// addresses or a reverse "
        "proxy. Requires keys.",
    )
    websocket_bind: Annotated[str, StringConstraints(max_length=255, pattern=BIND_PATTERN)] | None = Field(
        default=None, description="Address on which the WebSocket port listens, as tcp://HOST. Defaults to bind."
    )
    websocket_url: BrokerAddress | None = Field(
        default=None,
        description="Address of the WebSocket port as workers see it, such as wss://HOST/PATH. `isles invite` writes "
        "it into the invites of a run folder.",
    )
    upstream: BrokerAddress | None = Field(
        default=None,
        description="Address of the home broker and any standbys, as tcp://HOST:PORT or wss://HOST/PATH, separated "
        "by commas. Makes this process a relay for the workers of its region.",
    )
    upstream_key: Annotated[Path | None, Flag("--key")] = Field(
        default=None,
        description="Key file, created by `isles keys`, that authenticates a relay to the home broker and its workers.",
    )
    waiting_bytes_max: Annotated[int, Field(ge=64 << 20, lt=2**53)] = Field(
        default=WAITING_BYTES_MAX,
        description="Memory for socket send and receive buffers, in bytes. Above it, the connections that use the "
        "most are closed.",
    )
    connections_per_key_max: Annotated[int, Field(ge=8, le=1 << 20)] = Field(
        default=CONNECTIONS_PER_KEY_MAX,
        description="Maximum number of open connections per key. Each process uses three.",
    )
    num_disk_threads: Annotated[int, Field(ge=1, le=64)] = Field(
        default=2, description="Number of threads that write, hash and read payloads."
    )
    tick_seconds: Seconds = Field(
        default=0.25, description="Maximum interval between checks of leases and deadlines, in seconds."
    )

    @model_validator(mode="after")
    def _check_exposure(self) -> Self:
        if not is_loopback(self.host) and self.keys is None and self.upstream_key is None:
            remedy = (
                f"Create keys with {advised('keys', 'new')} and set keys to their folder, or listen on tcp://127.0.0.1"
                if self.upstream is None
                else "Create a key with the role relay in the home broker's key folder, and pass it with --key"
            )
            raise ValueError(
                f"bind = {self.bind} can be reached from other machines, and there are no keys for them. {remedy}"
            )
        return self

    @model_validator(mode="after")
    def _check_websocket(self) -> Self:
        if self.websocket_port is None:
            if self.websocket_bind or self.websocket_url:
                name = "websocket_bind" if self.websocket_bind else "websocket_url"
                raise ValueError(f"{name} is set, but websocket_port is not. Set it to the HTTP port to listen on")
            return self
        if self.keys is None and self.upstream_key is None:
            raise ValueError(
                f"websocket_port = {self.websocket_port} requires keys, even on loopback, because a proxy can pass on "
                f"any client. Create them with {advised('keys', 'new')}, and pass --keys, or --key for a relay"
            )
        if self.websocket_port in (*self.ports, self.health_port):
            raise ValueError(
                f"websocket_port = {self.websocket_port} is also the health port or one of the three ZeroMQ ports. "
                "Choose another"
            )
        urls = Address.parse_all(self.websocket_url) if self.websocket_url else ()
        if not all(isinstance(one, WebSocketAddress) for one in urls):
            raise ValueError(f"websocket_url = {self.websocket_url} is a TCP address. Use wss://HOST/PATH or ws://")
        return self

    @model_validator(mode="after")
    def _check_relay(self) -> Self:
        if self.upstream is None and self.upstream_key is not None:
            raise ValueError(
                "upstream_key is only for relays, but upstream is not set. Set upstream to the home broker's "
                "address or, for a home broker, set keys to its key folder"
            )
        if self.upstream is not None and self.keys is not None:
            raise ValueError(
                "keys is only for a home broker, but upstream makes this a relay, which gets its allow-list from "
                "the home broker. Set upstream_key to the relay's key file instead"
            )
        return self

    @model_validator(mode="after")
    def _check_shared_store(self) -> Self:
        """Check the URLs here, because the error of a field validator would quote them."""
        if is_url(str(self.store)):
            raise ValueError("store is a URL, but must be a folder. Pass URLs with --index and --blobs")
        if self.upstream is not None and (self.index or self.blobs):
            raise ValueError("index and blobs are only for a home broker, but upstream makes this a relay. Remove them")
        if bool(self.index) != bool(self.blobs):
            raise ValueError("only one of index and blobs is set, but a standby needs both. Set both or neither")
        if self.index:
            IndexUrl.parse(self.index)
            BlobsUrl.parse(self.blobs)
        if self.index and self.tick_seconds > self.failover_seconds:
            raise ValueError("tick_seconds is above failover_seconds, so an idle broker could count as hung. Lower it")
        return self

    @field_serializer("index")
    def _without_credentials(self, index: str) -> str:
        return index and str(IndexUrl.parse(index))

    @property
    def has_object_store(self) -> bool:
        return bool(self.blobs)

    @property
    def credit_pool_bytes(self) -> int:
        """Bytes in flight can wait in the sockets, so the two directions' pools also fit in `waiting_bytes_max`."""
        return min(super().credit_pool_bytes, self.waiting_bytes_max // 2)

    def named(self, key_name: str) -> Self:
        """Return these settings with a default relay ID, taken from the key name or else the region."""
        if self.upstream is None or self.id:
            return self
        return self.model_copy(update={"id": key_name or f"relay-{self.region}"})

    @property
    def host(self) -> str:
        """The host part of `bind`."""
        return self.bind.removeprefix("tcp://")

    @property
    def websocket_host(self) -> str:
        """The host on which the WebSocket port listens."""
        return (self.websocket_bind or self.bind).removeprefix("tcp://")

    @property
    def ports(self) -> tuple[int, int, int]:
        """The control, bulk and events ports. Zeros select free ports."""
        return (self.port, self.port + 1, self.port + 2) if self.port else (0, 0, 0)
