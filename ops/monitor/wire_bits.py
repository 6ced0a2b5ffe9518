"""The mean size of a run's payloads, in bits per parameter."""

from isles.proto.messages import Status


def bits_up(status: Status) -> float:
    """Return the payload bits per parameter in a contribution, assuming equal fragment sizes."""
    totals, num_fragments = status.totals, len(status.fragments)
    accepted = totals.merged + totals.rejected + sum(status.num_pending.values())
    return _ratio(8 * totals.bytes_up * num_fragments, status.num_parameters * accepted)


def bits_down(status: Status) -> float:
    """Return the payload bits per parameter in a published update, assuming equal fragment sizes."""
    num_versions = sum(head.version for head in status.fragments)
    return _ratio(8 * status.totals.update_bytes * len(status.fragments), status.num_parameters * num_versions)


def _ratio(above: float, below: float) -> float:
    return above / below if below else 0.0
