"""Settings of the relay's state machine. Pure."""

from typing import Annotated, Final, Literal

from pydantic import Field

from isles.brokers.base.limits import Bytes, RoutingSettings
from isles.proto.run.ids import Name, NameOrNone

OUTBOX_BYTES: Final = 4 << 30
CACHE_BYTES: Final = 8 << 30
"""The lowest values of the limits that follow the model."""


class RelayingSettings(RoutingSettings):
    """The broker's limits plus the relay-only settings."""

    id: NameOrNone = Field(
        default="",
        description="Relay name. Defaults to its key name, or to `relay-` plus its region if it has no key.",
    )
    region: Name = Field(default="local", description="Region that the relay serves.")
    ack: Literal["home", "region"] = Field(
        default="home",
        description="Source of acknowledgements for a relay's workers: `home` for the home broker only, or `region` "
        "for an earlier receipt from the relay, which avoids resending. Either way, a contribution "
        "stays open until the home broker has it.",
    )
    outbox_bytes_max: Bytes | None = Field(
        default=None,
        description="Maximum size of a relay's undelivered contributions, in bytes. At the limit, workers wait. If "
        "unset, the size of the run's parameters, and at least 4 GiB.",
    )
    cache_bytes_max: Bytes | None = Field(
        default=None,
        description="Maximum size of a relay's LRU payload cache, in bytes. If unset, twice the size of the run's "
        "parameters, and at least 8 GiB.",
    )
    upstream_connections: Annotated[int, Field(ge=1, le=32)] = Field(
        default=1,
        description="Number of connections over which a relay spreads payloads to and from the home broker. One may "
        "not saturate a high-latency link.",
    )
