"""Send the ranks their parts of a version's correction ahead of the step boundary, while they train.

    leader's codec thread    ->    a thread on each follower    ->    training threads, at the boundary
    sends the parts                keeps them in host memory          subtract them

This uses the ranks' private channel and no training thread, so it cannot wait for the model's own collectives.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from contextlib import suppress
from threading import Lock
from typing import Any, NamedTuple

import torch

from isles.proto.errors import UnreachableError
from isles.workers.learner.distributed.channel import Channel
from isles.workers.learner.distributed.connection import Tag
from isles.workers.learner.distributed.layout import Part
from isles.workers.learner.distributed.transfer import Tensors, Transfer


class Sent(NamedTuple):
    """The leader's record of a correction that all ranks hold."""

    number: int
    values: torch.Tensor
    num_held: int
    """The most values of it that one follower holds."""


class Corrections:
    """One rank's corrections that have not been applied yet. Calls about one fragment must not overlap.

    Args:
        channel: The ranks' channel.
        parts: See `Transfer`.
        num_held_max: Values that a follower may hold. One correction is always allowed.
    """

    def __init__(self, channel: Channel, parts: Mapping[int, Mapping[str, Part]], num_held_max: int) -> None:
        self.sent: dict[int, Sent] = {}
        """By fragment, on the leader."""
        self.received: dict[int, list[tuple[list[str], Tensors]]] = {}
        """A correction's number -> each bucket's names, and this rank's non-empty parts."""
        self._lane = channel.lane(Tag.CORRECTIONS)
        self._transfer = Transfer(self._lane, parts)
        self._num_held_max = num_held_max
        self._numbers = itertools.count()
        self._lock = Lock()
        if not channel.is_leader:
            channel.connection.start_thread("corrections", self._receive)

    def send(self, fragment: int, values: torch.Tensor, buckets: Sequence[Tensors]) -> None:
        """On the leader: send `buckets`, which are views of `values`, unless the followers have no room."""
        num_held = self._transfer.largest_part([name for wholes in buckets for name in wholes])
        with self._lock, suppress(UnreachableError):  # the channel is closed then, and the next call says so
            replaced, others = self.sent.pop(fragment, None), list(self.sent.values())
            if replaced is None and others and num_held + sum(one.num_held for one in others) > self._num_held_max:
                return
            number, replaced_number = next(self._numbers), None if replaced is None else replaced.number
            message = self._lane.broadcast([number, replaced_number, [list(wholes) for wholes in buckets]])
            self._keep(message, {name: whole for wholes in buckets for name, whole in wholes.items()})
            self.sent[fragment] = Sent(number, values, num_held)

    def _receive(self) -> None:
        try:
            with suppress(UnreachableError):
                while True:
                    self._keep(self._lane.broadcast(), {})
        finally:  # after any other error, the leader would keep waiting
            self._lane.close()

    def _keep(self, message: Sequence[Any], wholes: Tensors) -> None:
        number, replaced, buckets = message
        if replaced is not None:
            del self.received[replaced]
        self.received[number] = [(names, self._transfer.scatter(names, wholes)) for names in buckets]
        self._lane.gather(None)  # the leader may order the subtraction only once all ranks have stored their parts
