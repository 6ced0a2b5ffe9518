"""Fragment leases, which decide the outer that merges each fragment. Pure.

The holder and epoch are stored in the index but the expiry time is not, so after a broker restart a held lease lasts
one more lease period. A holder is one incarnation, and the epoch increases exactly when the holder changes.
"""

from collections.abc import Iterable, Mapping

from isles.brokers.core.lease_balance import Holder, share_of
from isles.brokers.store.index import Index, StoredLease
from isles.proto.messages import LeaseInfo


class Leases:
    """The leases of outers on fragments."""

    def __init__(self, index: Index, *, lease_seconds: float, now: float) -> None:
        self._index = index
        self._lease_seconds = lease_seconds
        self._expires_at = dict.fromkeys(index.leases(), now + lease_seconds)
        self.granted_at = now
        """When an outer last got or renewed a lease, or else when the broker started."""
        self.were_granted = False
        """Whether this broker process has granted or renewed a lease. The holders of older ones may be gone."""
        self._sharing: dict[Holder, float] = {}
        """The outers that divide the fragments, with the time until which each counts as live."""

    def share(
        self, fragments: tuple[int, ...], outer: Holder, sizes: Mapping[int, int], now: float
    ) -> tuple[tuple[int, ...], int | None]:
        """Release the outer's leases that are not in `fragments`. Return those to grant, and one to hand over."""
        self._sharing = {one: until for one, until in self._sharing.items() if now < until}
        self._sharing[outer] = now + self._lease_seconds
        wanted, held = set(fragments), {}
        for fragment, lease in self._index.leases().items():
            holder = lease.holder, lease.incarnation
            is_mine = holder == outer and not lease.is_released
            if is_mine and fragment not in wanted:
                self._index.put_lease(fragment, StoredLease(*outer, lease.epoch, is_released=True))
            elif is_mine or not self._is_free(fragment, lease, now):
                held[fragment] = holder
        gained, surplus = share_of(outer, self._sharing, held, sizes)
        return tuple(one for one in fragments if one in gained or held.get(one) == outer), surplus

    def grant(
        self, fragments: tuple[int, ...], holder: str, incarnation: str, now: float
    ) -> tuple[dict[int, int], bool]:
        """Renew the holder's leases and grant free ones. Return the epochs by fragment and whether any is new."""
        epochs: dict[int, int] = {}
        is_new = False
        leases = self._index.leases()
        for fragment in dict.fromkeys(fragments):
            lease = leases.get(fragment)
            is_mine = lease is not None and (lease.holder, lease.incarnation) == (holder, incarnation)
            if lease is not None and not is_mine and not self._is_free(fragment, lease, now):
                continue
            epoch = lease.epoch if lease is not None else 0
            if lease is None or not is_mine or lease.is_released:
                is_new = is_new or not is_mine
                epoch = epoch if is_mine else epoch + 1
                self._index.put_lease(fragment, StoredLease(holder, incarnation, epoch))
            self._expires_at[fragment], self.granted_at = now + self._lease_seconds, now
            epochs[fragment], self.were_granted = epoch, True
        return epochs, is_new

    def _is_free(self, fragment: int, lease: StoredLease, now: float) -> bool:
        return lease.is_released or now >= self._expires_at.get(fragment, now)

    def are_held(self, fragments: Iterable[int], now: float) -> bool:
        """Return whether each fragment has been leased within a lease period, which also bridges a handover."""
        return all(now < self._expires_at.get(fragment, now) for fragment in fragments)

    def epoch(self, fragment: int) -> int:
        """Return a fragment's current epoch, or 0 before its first lease."""
        lease = self._index.lease(fragment)
        return 0 if lease is None else lease.epoch

    def release(self, holder: str, incarnation: str) -> None:
        """Release all leases of a departing outer immediately."""
        self._sharing.pop((holder, incarnation), None)
        for fragment, lease in self._index.leases().items():
            if (lease.holder, lease.incarnation) == (holder, incarnation) and not lease.is_released:
                self._index.put_lease(fragment, StoredLease(holder, incarnation, lease.epoch, is_released=True))

    def release_older(self, holder: str, incarnation: str) -> None:
        """Release the leases of an outer's earlier incarnations, which are fenced."""
        for older in [one for one in self._sharing if one[0] == holder and one[1] != incarnation]:
            del self._sharing[older]
        for lease in list(self._index.leases().values()):
            if lease.holder == holder and lease.incarnation != incarnation:
                self.release(holder, lease.incarnation)

    def infos(self, now: float) -> tuple[LeaseInfo, ...]:
        """Return all leases for the status report."""
        return tuple(
            LeaseInfo(
                fragment=fragment,
                holder=lease.holder,
                epoch=lease.epoch,
                expires_seconds=0.0 if lease.is_released else self._expires_at.get(fragment, now) - now,
            )
            for fragment, lease in self._index.leases().items()
        )
