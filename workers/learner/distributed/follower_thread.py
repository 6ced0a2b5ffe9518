"""The thread on each follower that takes payloads from the leader, and sends it levels. See `parts`."""

import time
from contextlib import suppress

import torch

from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import UnreachableError
from isles.workers.learner.devices.pinned import POLL_SECONDS
from isles.workers.learner.distributed.channel import LEADER, Channel
from isles.workers.learner.sync.part_deltas import PartDeltas


def serve_leader(lane: Channel, deltas: PartDeltas) -> None:
    """On a follower's own thread: answer `GroupParts` until the channel is closed."""
    with suppress(UnreachableError), lane.closing_on_error():
        while True:
            match lane.broadcast():
                case ["receive", fragment, number, size_bytes]:
                    payload = torch.empty(size_bytes, dtype=torch.uint8, device=HOST)
                    lane.receive({LEADER: payload})
                    deltas.receive(fragment, number, payload.numpy().data)
                    lane.gather(None)
                case ["send", number, sizes] if (parcel := deltas.submitted(number)) is not None:
                    while not (parcel.is_ready or lane.is_closed):
                        time.sleep(POLL_SECONDS)
                    deltas.finish(number)
                    lane.send({LEADER: parcel.memory[: sizes[lane.index]]})
                    deltas.release(number)
