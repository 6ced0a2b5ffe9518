"""The shards that a data loader holds, and how far each is drawn and trained on."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from isles.proto.messages import COUNT_MAX
from isles.workers.sampling.sampler import ExampleSampler


@dataclass(eq=False)
class Lease:
    """One shard, up to the end of the pass in which it was leased."""

    shard: int
    undrawn: range
    """Cursors of the examples that no batch has drawn."""
    cursor: int
    """The cursor after the trained examples."""
    end: int
    """The cursor at the start of the next pass."""

    def draw(self, count: int) -> list[Slot]:
        """Draw up to `count` examples, in order."""
        drawn, self.undrawn = self.undrawn[:count], self.undrawn[count:]
        return [(self, cursor) for cursor in drawn]


Slot = tuple[Lease | None, int]
"""An example: its lease and cursor, or None and a position in the learner's own order."""


class HeldShards:
    """The `Reader` of a data loader: it keeps the drawn examples of each shard apart from the trained ones."""

    def __init__(self, order: ExampleSampler) -> None:
        self.leases: dict[int, Lease] = {}
        self.order = order

    @property
    def cursors(self) -> dict[int, int]:
        return {shard: lease.cursor for shard, lease in self.leases.items()}

    @property
    def num_undrawn(self) -> int:
        return sum(len(lease.undrawn) for lease in self.leases.values())

    def finished_shards(self) -> dict[int, int]:
        return {shard: lease.end for shard, lease in self.leases.items() if lease.cursor == lease.end}

    def replace(self, leased: Mapping[int, int]) -> None:
        # A cursor beyond ours means that the lease expired, and that another learner read from the shard meanwhile.
        self.leases = {
            shard: lease for shard, lease in self.leases.items() if shard in leased and leased[shard] <= lease.cursor
        }
        for shard in sorted(leased.keys() - self.leases.keys()):
            if shard >= self.order.num_shards:  # see ExampleSampler.replace
                self.leases[shard] = Lease(shard, range(0), COUNT_MAX, COUNT_MAX)
            else:
                rest, per_pass = self.order.rest_of_pass(shard, leased[shard]), self.order.slots_per_pass
                self.leases[shard] = Lease(shard, rest, rest.start, (rest.start // per_pass + 1) * per_pass)

    def unread(self) -> list[Lease]:
        """Return the leases with undrawn examples: the lowest pass first, and within it the oldest lease."""
        unread = (lease for lease in self.leases.values() if lease.undrawn)
        return sorted(unread, key=lambda lease: lease.end)


def put_back(slots: Iterable[Slot]) -> None:
    """Make examples undrawn again. They must be the last ones that were drawn from their shards."""
    for lease, cursor in slots:
        if lease is not None and cursor < lease.undrawn.start:
            lease.undrawn = range(cursor, lease.undrawn.stop)
