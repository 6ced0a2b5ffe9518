"""Move tensors between the leader's host, where they are whole, and the ranks that hold their parts.

A call moves one bucket, with one message per rank. No rank but the leader receives more than its own part.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
from torch import distributed as dist

from isles.proto.codec.torch_codec import HOST
from isles.workers.learner.distributed.channel import LEADER, Channel
from isles.workers.learner.tensors.dtensors import Box, Part, box_shape, box_size, cut

Tensors = Mapping[str, torch.Tensor]


class Transfer:
    """Collective gather, scatter and broadcast. `parts` has every rank's on the leader, and a follower's own."""

    def __init__(self, channel: Channel, parts: Mapping[int, Mapping[str, Part]]) -> None:
        self._channel = channel
        self._parts = parts

    def gather(
        self, names: Sequence[str], dtype: torch.dtype, read: Callable[[str, torch.Tensor], object], wholes: Tensors
    ) -> None:
        """Fill the leader's `wholes`. `read(name, out)` copies this rank's part to a host tensor."""
        channel = self._channel
        own = self._boxes(channel.index, names, only_owned=True)
        if not channel.is_leader:
            packed = _allocate(own, dtype)
            for name, out in _unpack(packed, own):
                read(name, out)
            channel.send({LEADER: packed})
            return
        for name, box in own.items():
            read(name, cut(wholes[name], box))
        boxes = {peer: self._boxes(peer, names, only_owned=True) for peer in channel.followers}
        received = {peer: _allocate(held, dtype) for peer, held in boxes.items()}
        channel.receive(received)
        for peer, held in boxes.items():
            for name, values in _unpack(received[peer], held):
                cut(wholes[name], held[name]).copy_(values)

    def scatter(self, names: Sequence[str], wholes: Tensors) -> Tensors:
        """Return this rank's non-empty parts of the leader's float32 `wholes`."""
        channel = self._channel
        own = self._boxes(channel.index, names)
        if not channel.is_leader:
            packed = _allocate(own, torch.float32)
            channel.receive({LEADER: packed})
            return dict(_unpack(packed, own))
        distinct: dict[str, torch.Tensor] = {}  # replicas share a message
        messages = {}
        for peer in channel.followers:
            boxes = self._boxes(peer, names)
            if (key := repr(boxes)) not in distinct:
                distinct[key] = _allocate(boxes, torch.float32)
                for name, out in _unpack(distinct[key], boxes):
                    out.copy_(cut(wholes[name], boxes[name]))
            messages[peer] = distinct[key]
        channel.send(messages)
        return {name: cut(wholes[name], box) for name, box in own.items()}

    def broadcast(
        self, names: Sequence[str], values: torch.Tensor | None, group: dist.ProcessGroup, device: torch.device
    ) -> Tensors:
        """Return the leader's flat float32 `values` by name, for tensors that every rank holds whole.

        This uses the training's own group, so under NCCL the values cross from the host once, not once per rank. All
        ranks are at the same step boundary, so the order of that group's collectives is the same everywhere.
        """
        boxes = self._boxes(self._channel.index, names)
        packed = _allocate(boxes, torch.float32, device) if values is None else values.to(device)
        dist.broadcast(packed, src=self._channel.ranks[LEADER], group=group)
        return dict(_unpack(packed, boxes))

    def _boxes(self, index: int, names: Sequence[str], *, only_owned: bool = False) -> dict[str, Box]:
        held = ((name, self._parts[index].get(name)) for name in names)
        return {name: one.box for name, one in held if one and box_size(one.box) and (one.is_owned or not only_owned)}


def _allocate(boxes: Mapping[str, Box], dtype: torch.dtype, device: torch.device = HOST) -> torch.Tensor:
    return torch.empty(sum(map(box_size, boxes.values())), dtype=dtype, device=device)


def _unpack(packed: torch.Tensor, boxes: Mapping[str, Box]) -> Iterator[tuple[str, torch.Tensor]]:
    start = 0
    for name, box in boxes.items():
        stop = start + box_size(box)
        yield name, packed[start:stop].view(box_shape(box))
        start = stop
