"""Size-limited cache of screened payloads. Payloads that do not fit are fetched again for the merge."""

from __future__ import annotations

from typing import Final

from isles.proto.ids import ContributionId

Payload = bytes | bytearray

ANY_CODEC: Final = "fp32"
"""The codec with the largest payloads. Its size bound also covers codecs from earlier settings."""


class PayloadCache:
    """Payloads of all fragments that await their merge.

    Nothing is evicted: each payload is used exactly once, so all are equally valuable.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._payloads: dict[ContributionId, Payload] = {}
        self.bytes_held = 0
        """Total size of the cached payloads. Never exceeds `bytes_max`."""

    def put(self, contribution_id: ContributionId, payload: Payload) -> bool:
        """Cache a payload if it fits, and return whether it did."""
        self.drop(contribution_id)
        if self.bytes_held + len(payload) > self._bytes_max:
            return False
        self._payloads[contribution_id] = payload
        self.bytes_held += len(payload)
        return True

    def get(self, contribution_id: ContributionId) -> Payload | None:
        return self._payloads.get(contribution_id)

    def drop(self, contribution_id: ContributionId) -> None:
        """Remove a payload if it is cached."""
        payload = self._payloads.pop(contribution_id, None)
        if payload is not None:
            self.bytes_held -= len(payload)
