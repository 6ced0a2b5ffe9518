"""Run a round's arithmetic on all ranks, each for its own part of the model.

    leader's codec thread    ->   a thread on each follower   <->   training threads, at a step boundary
    sends compressed payloads     unpacks its share                 follow the version
    asks for a contribution       sends its share of the levels     quantise

The threads use the ranks' private channel, so they cannot wait for the model's own collectives.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from isles.proto.codec.frame import Buffer
from isles.proto.codec.torch_codec import HOST
from isles.proto.run.manifest import TensorSlice
from isles.workers.learner.distributed.calls import Calls
from isles.workers.learner.distributed.connection import Tag
from isles.workers.learner.distributed.layout import Layout
from isles.workers.learner.distributed.rank_model import RankModel
from isles.workers.learner.sync.parcels import Share, contribution_layout
from isles.workers.learner.sync.parts import Parts
from isles.workers.learner.tensors.dtensors import Part
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.windows import Window, find_windows, stripe_parts


class GroupParts(Parts):
    """The leader's access to the parts of all ranks. The training thread must be within a collective call."""

    def __init__(self, calls: Calls, rank: RankModel, layout: Layout, flat: FlatModel) -> None:
        super().__init__(rank.deltas, flat)
        self._calls, self._rank = calls, rank
        self._lane = calls.channel.lane(Tag.PAYLOADS)
        self._owned = [
            {
                peer: windows
                for peer in calls.channel.followers
                if (windows := _owned_windows(places, layout.parts[peer]))
            }
            for places in map(flat.places, range(flat.manifest.num_parameter_fragments))
        ]
        """For each fragment: follower -> the windows that it contributes."""

    def receive(self, fragment: int, number: int, payload: Buffer) -> None:
        lane = self._lane
        with lane.closing_on_error():
            lane.broadcast(["receive", fragment, number, len(payload)])
            lane.send(dict.fromkeys(lane.followers, torch.frombuffer(bytearray(payload), dtype=torch.uint8)))
            super().receive(fragment, number, payload)
            lane.gather(None)  # the training thread may follow it only once all ranks have it

    @contextmanager
    def shares(self, fragment: int, number: int, codec_name: str) -> Iterator[list[Share]]:
        num_tensors, found = len(self._flat.places(fragment)), {}
        for peer, windows in self._owned[fragment].items():
            size_bytes = contribution_layout(codec_name, num_tensors, windows).size_bytes
            found[peer] = Share(windows, torch.empty(size_bytes, dtype=torch.uint8, device=HOST))
        if found:
            self._lane.broadcast(["send", number, {peer: len(share.memory) for peer, share in found.items()}])
        with super().shares(fragment, number, codec_name) as own:
            self._lane.receive({peer: share.memory for peer, share in found.items()})
            yield [*own, *found.values()]

    def submit(self, fragment: int, number: int, codec_name: str, shares: Sequence[float]) -> None:
        if self._owned[fragment]:
            self._calls.ask(self.own.submit, fragment, number, codec_name, shares)
        else:
            super().submit(fragment, number, codec_name, shares)

    def follow(self, fragment: int, updates: Sequence[int], own: int | None, *, is_own: bool) -> None:
        self._calls.run(self._rank.follow, fragment, updates, own, is_own)

    def drop(self, fragment: int, numbers: Sequence[int]) -> None:
        self._calls.run(self.own.drop, fragment, numbers)

    def place(self) -> None:
        self._calls.run(self.own.place)

    def load(self, fragment: int, anchor: Tensor, residual: Tensor | None) -> None:
        vectors = [self._named(fragment, one) for one in (anchor, residual) if one is not None]
        is_anchor_wanted = bool(self._owned[fragment]) or self.own.needs_all_anchors
        self._calls.run(self._rank.load, fragment, is_anchor_wanted, residual is not None, wholes=vectors)

    def read_residual(self, fragment: int, out: Tensor) -> None:
        self._calls.run(self._rank.read_residual, fragment, wholes=self._named(fragment, out))


def _owned_windows(places: Sequence[TensorSlice], parts: Mapping[str, Part]) -> list[Window]:
    return [one for one in find_windows(places, {**parts, **stripe_parts(places, parts)}) if one.is_owned]
