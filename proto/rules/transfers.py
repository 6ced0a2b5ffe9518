"""What the protocol adds to a round's payloads, for the planner and the virtual clock. Pure."""

from typing import Final

from isles.proto.messages import CHUNK_BYTES, PUSH_BYTES_MAX

MESSAGE_BYTES: Final = 1100
"""A worker's other traffic in one round of a fragment, in the busier direction, with encryption and TCP's headers."""


def transfer_round_trips(payload_bytes: float) -> tuple[int, int]:
    """Return the round trips that an upload of this size waits for, and those of a download.

    Every upload waits for its acceptance, and a large one also for a grant. A large update has to be fetched. The
    worker that opens a round waits for one more: its sync request, and the others' deltas.
    """
    return 1 + (payload_bytes > CHUNK_BYTES), int(payload_bytes > PUSH_BYTES_MAX)
