"""The accounts of a learner, which two threads keep.

    thread for the courier's heavy work       training thread, between two inner steps
    take_in    a version becomes the anchor   lend       to the courier, for a contribution
    give_back  what was lent                  follow     live parameters move toward the anchor
                                              reset      unmerged work is discarded
                                              snapshots  for a checkpoint

Whichever comes first, each account is whole and says the same (`isles.workers.sync.delta`). A version that waits for the
parameters takes one fragment of memory: what they will lose is written where the older anchor was, unless somebody
still reads that.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from threading import Lock
from typing import Final

import torch

from isles.proto.codec.chunks import spans
from isles.proto.codec.torch_codec import decode_parts
from isles.proto.errors import UnreachableError
from isles.proto.ids import ContributionId
from isles.proto.run_record import SyncSettings
from isles.workers.comm.version_builder import Held
from isles.workers.sync.delta import Account, Replace
from isles.workers.tensors.flat import FlatModel, Parted

WAIT_SECONDS: Final = 60.0
"""Longest wait of one thread for the other's work on an account, which takes about as long as decoding a fragment."""
CHUNK_VALUES: Final = 1 << 15
"""Values handled at a time: 128 KiB, so that three such chunks stay in a core's own cache."""
CHECKPOINT: Final = "checkpoint"
"""A reader that never says when it is done."""


class _Turn:
    """Inside it nobody else is at work on one fragment's account."""

    def __init__(self, fragment: int) -> None:
        self._fragment = fragment
        self._lock = Lock()

    def __enter__(self) -> None:
        if not self._lock.acquire(timeout=WAIT_SECONDS):
            raise UnreachableError(
                f"another thread of this worker did not end its work on fragment {self._fragment} within "
                f"{WAIT_SECONDS:g} s: is the machine out of memory?"
            )

    def __exit__(self, *_: object) -> None:
        self._lock.release()


class Accounts:
    """One account for each fragment that a learner holds."""

    def __init__(self, flat: FlatModel, sync: SyncSettings) -> None:
        """Holds nothing yet."""
        self.is_torn = False
        """Whether an exception left an account half changed; what it says then is of no use."""
        self._flat = flat
        self._sync = sync
        self._accounts: dict[int, Account[torch.Tensor]] = {}
        self._turns = [_Turn(fragment) for fragment, _ in enumerate(flat.num_values)]
        self._readers: dict[int, object] = {}
        """Fragment -> who else has its account's vectors."""
        self._leads: dict[int, Parted] = {}
        """Fragment -> its residual, ready to be subtracted from the live parameters."""

    def __iter__(self) -> Iterator[int]:
        """The fragments held."""
        return iter(list(self._accounts))

    @property
    def held(self) -> dict[int, Held]:
        """Fragment -> the version whose values are its anchor."""
        return {fragment: Held(one.version, one.anchor) for fragment, one in self._accounts.items()}

    def open(
        self,
        fragment: int,
        anchor: torch.Tensor,
        residual: torch.Tensor | None = None,
        *,
        version: int,
        own: ContributionId | None = None,
    ) -> None:
        """Begins an account; `own` is the contribution that is yet to be subtracted."""
        account = Account.under(self._sync, anchor, residual, version)
        if self._flat.fragments[fragment].is_buffers:  # what another rule keeps back of them is soon out of date
            account.rule = "rebase"
        account.open = own
        self._accounts[fragment] = account

    # ----------------------------------------------------------------------------------------- the courier's heavy work

    def take_in(
        self, fragment: int, version: int, values: torch.Tensor, merged: ContributionId | None, payload: bytes | None
    ) -> None:
        """A version with `values` [num_values] float32 is the anchor from now on, if it is newer.

        `merged` is the own contribution that it has, if any, with its payload, if that is here.
        """
        with self._turns[fragment]:
            account = self._accounts.get(fragment)
            if account is None:
                self.open(fragment, values, version=version)
            elif version > account.version:
                own = payload if merged == account.open else None
                residual = self._residual_on(account, values, own, is_read=fragment in self._readers)
                account.take_in(version, values, residual, is_own=own is not None)
                self._readers.pop(fragment, None)
                self._leads[fragment] = self._flat.parted(fragment, residual)

    def give_back(self, named: ContributionId) -> None:
        """The payload of this contribution is made, or never will be."""
        with self._turns[named.fragment]:
            if self._readers.get(named.fragment) == named:
                del self._readers[named.fragment]

    def _residual_on(
        self, account: Account[torch.Tensor], newer: torch.Tensor, own: bytes | None, *, is_read: bool
    ) -> torch.Tensor:
        """`account.residual_on(newer, decoded)`, to the same bits, where the anchor was unless somebody reads that."""
        out = torch.empty_like(newer) if is_read else account.anchor
        try:
            for first, last in spans(newer.numel(), CHUNK_VALUES):
                part = torch.sub(account.anchor[first:last], newer[first:last], out=out[first:last])
                if account.residual is not None:
                    part += account.residual[first:last]
            if own is not None:
                for start, part in decode_parts(own, num_values=newer.numel()):
                    out[start : start + part.numel()] -= part
        except BaseException:
            self.is_torn = True
            raise
        return out

    # ------------------------------------------------------------------------------------------- the training thread

    def lend(self, named: ContributionId) -> Account[torch.Tensor]:
        """A snapshot of an account, from which this contribution is made; until `give_back` nobody changes it."""
        with self._turns[named.fragment]:
            account = self._accounts[named.fragment]
            account.open = named
            self._readers.setdefault(named.fragment, named)
            return account.snapshot()

    def follow(self, fragment: int, *, is_own: bool) -> object:
        """The live parameters of a fragment follow its anchor; `is_own`: the version applied has own work in it.

        Returns what may be the last reference to a fragment of memory, for another thread to drop.
        """
        with self._turns[fragment]:
            account, lead = self._accounts[fragment], self._leads.pop(fragment, None)
            if not account.is_rebased(is_own=is_own):
                self._follow_in_pieces(fragment, account)
            elif account.residual is not None:
                lead = lead or self._flat.parted(fragment, account.residual)
                account.residual = None
                self._flat.subtract(fragment, lead)
            return lead

    def reset(self, fragment: int) -> None:
        """The live parameters become the anchor, and there is no unmerged work any more."""
        with self._turns[fragment]:
            self._leads.pop(fragment, None)
            self._flat.scatter(fragment, self._accounts[fragment].reset().values)

    def snapshots(self) -> dict[int, Account[torch.Tensor]]:
        """All accounts as they are, by fragment; nobody ever changes these vectors."""
        found = {}
        for fragment in self:
            with self._turns[fragment]:
                self._readers[fragment] = CHECKPOINT
                found[fragment] = self._accounts[fragment].snapshot()
        return found

    def _follow_in_pieces(self, fragment: int, account: Account[torch.Tensor]) -> None:
        """The rules go value by value, so what they need meanwhile is no longer than a piece of the fragment."""
        residual = account.residual
        out = torch.empty_like(account.anchor) if residual is None or fragment in self._readers else residual
        for piece in self._flat.pieces(fragment):
            span = piece.values
            part = replace(account, anchor=account.anchor[span], residual=None if residual is None else residual[span])
            change = part.follow(partial(self._flat.gather_piece, piece), is_own=True)
            assert isinstance(change, Replace)
            self._flat.scatter_piece(piece, change.values)
            if part.residual is not None:
                out[span] = part.residual
        account.residual = None if account.books == "published" else out
