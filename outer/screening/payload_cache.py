"""Size-limited cache of screened payloads. Payloads that do not fit are fetched again for the merge."""

from typing import Final, Protocol

from isles.proto.run.ids import ContributionId

Payload = bytes | bytearray

ANY_CODEC: Final = "fp32"
"""The codec with the largest payloads. Its size bound also covers codecs from earlier settings."""


class Decoded(Protocol):
    """Decoded data cached during screening, so that the merge need not decode the payload again."""

    @property
    def num_bytes(self) -> int: ...


class PayloadCache:
    """Payloads of all fragments that await their merge.

    No payload is evicted: each is used exactly once, so all are equally valuable. Their decoded forms only use space
    that no payload needs, because decoding again is cheaper than fetching again.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._payloads: dict[ContributionId, Payload] = {}
        self._decoded: dict[ContributionId, Decoded] = {}
        self.bytes_held = 0
        """Total size of the cached payloads and decoded forms. Never exceeds `bytes_max`."""

    def put(self, contribution_id: ContributionId, payload: Payload, decoded: Decoded | None = None) -> bool:
        """Cache a payload if it fits, and return whether it did."""
        self.drop(contribution_id)
        while self._decoded and self.bytes_held + len(payload) > self._bytes_max:
            self.bytes_held -= self._decoded.popitem()[1].num_bytes
        if self.bytes_held + len(payload) > self._bytes_max:
            return False
        self._payloads[contribution_id] = payload
        self.bytes_held += len(payload)
        if decoded is not None and self.bytes_held + decoded.num_bytes <= self._bytes_max:
            self._decoded[contribution_id] = decoded
            self.bytes_held += decoded.num_bytes
        return True

    def get(self, contribution_id: ContributionId) -> Payload | Decoded | None:
        return self._decoded.get(contribution_id) or self._payloads.get(contribution_id)

    def drop(self, contribution_id: ContributionId) -> None:
        """Remove a payload if it is cached."""
        payload = self._payloads.pop(contribution_id, None)
        if payload is not None:
            self.bytes_held -= len(payload)
        if decoded := self._decoded.pop(contribution_id, None):
            self.bytes_held -= decoded.num_bytes
