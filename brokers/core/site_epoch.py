"""The size of an epoch over the data of several sites. Pure."""

from collections.abc import Collection

from isles.brokers.core.membership import Membership
from isles.proto.messages import Hello
from isles.proto.run.record import BUDGET_MAX, Budget, RunRecord


class SiteEpoch:
    """Adds up the sizes that the sites declare. It stores nothing, since waiting workers repeat HELLO."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._sizes: dict[str, tuple[int, int]] = {}
        """Learner that is ready to train -> the tokens and the examples of its data, each 0 if unknown."""

    def declare(self, hello: Hello) -> None:
        """Record the HELLO of a worker that has joined."""
        others = self._membership.live - {hello.id}
        self._sizes = {name: size for name, size in self._sizes.items() if name in others}
        if hello.manifest_digest:
            self._sizes[hello.id] = hello.tokens_per_epoch, hello.num_examples

    def covering(self, record: RunRecord, sites: Collection[str]) -> RunRecord:
        """Return the record with an epoch over these sites, and with its epochs converted anew.

        The budget never shrinks, and one that the operator has since given in tokens stays. The earlier one does not
        become a past budget, from which the warm-up would take its length.
        """
        total = min(BUDGET_MAX, sum(map(self._tokens_of, sites)))
        if not 0 < record.tokens_per_epoch < total:
            return record
        budget = record.budget
        if record.epochs and budget == _budget(record.epochs, record.tokens_per_epoch):
            budget = _budget(record.epochs, total)
        return record.model_copy(update={"budget": budget, "tokens_per_epoch": total})

    def _tokens_of(self, site: str) -> int:
        """A script declares only examples. Each then counts like the others' mean example."""
        complete = [size for size in self._sizes.values() if all(size)]
        mean = sum(tokens for tokens, _ in complete) / max(1, sum(examples for _, examples in complete))
        own = (size for name, size in self._sizes.items() if self._membership.site_of(name) == site)
        return max((tokens or round(examples * mean) for tokens, examples in own), default=0)


def _budget(epochs: float, tokens_per_epoch: int) -> Budget:
    return Budget(tokens=max(1, round(min(BUDGET_MAX, epochs * tokens_per_epoch))))
