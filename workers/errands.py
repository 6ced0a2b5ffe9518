"""What the training thread asks of its courier, beside encoding."""

from __future__ import annotations

from dataclasses import dataclass

from isles.proto.ids import ContributionId
from isles.workers.encoding import Encode


@dataclass(frozen=True, slots=True)
class Forget:
    """This contribution is closed."""

    id: ContributionId


@dataclass(frozen=True, slots=True)
class Want:
    """Bring the newest version of this fragment, and the own row."""

    fragment: int


@dataclass(frozen=True, slots=True)
class RequestShards:
    """Lease so many data shards, give these back."""

    num_wanted: int
    returned: dict[int, int]
    num_shards: int = 0
    """Shard count of the data set; 0 = the broker's setting."""


@dataclass(frozen=True, slots=True)
class ReportProgress:
    """Send the counters now instead of with the next heartbeat."""


@dataclass(frozen=True, slots=True)
class SayGoodbye:
    """Send the last counters, LEAVE, and end."""


Errand = Encode | Forget | Want | RequestShards | ReportProgress | SayGoodbye
