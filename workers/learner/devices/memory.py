"""Turn the out-of-memory errors of CUDA, MPS and the host into one error that names the remedy."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from isles.proto.errors import OutOfMemoryError

MARKERS: Final = (
    "out of memory",
    "can't allocate memory",
    "cannot allocate memory",
    "_alloc_failed",
    "bad_alloc",
    "nvml_success == r internal assert",  # MIG refuses the query with which torch describes the lack of memory
)
"""Only the CUDA allocator has an exception class; the others raise RuntimeError with one of these texts."""


def is_out_of_memory(error: BaseException) -> bool:
    """Whether an allocation failed, on a device or on the host."""
    text = str(error).lower()
    return isinstance(error, MemoryError) or (isinstance(error, RuntimeError) and any(one in text for one in MARKERS))


@contextmanager
def explain_out_of_memory(device: object) -> Iterator[None]:
    """Raise OutOfMemoryError, after which no supervisor restarts the process, if an allocation in the block fails."""
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        if not is_out_of_memory(error):
            raise
        raise OutOfMemoryError(f"Out of memory while computing on {device}. {OutOfMemoryError.remedy}") from error
