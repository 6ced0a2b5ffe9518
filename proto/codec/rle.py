"""Run-length coding of sparse levels: each byte is a run of zeros and the level after it. See `StepCodec`."""

from typing import Final

import numpy as np
import numpy.typing as npt

from isles.proto.codec.chunks import Bytes, Vector, spans
from isles.proto.codec.frame import refusal
from isles.proto.codec.registry import RUN_ALPHABET, RUN_LEVELS, RUN_ZEROS_MAX, STEP_BLOCK_VALUES

CHUNK_BYTES: Final = 1 << 16
"""Runs decoded per chunk. With fewer, call overhead outweighs the benefit of the L2 cache."""

EMPTY_RUN: Final = RUN_ALPHABET - 1
"""Byte that encodes RUN_ZEROS_MAX zeros with no level after them."""

STRIDES: Final = np.append(np.arange(EMPTY_RUN) // len(RUN_LEVELS) + 1, RUN_ZEROS_MAX)
"""Number of values that each byte encodes, [RUN_ALPHABET]."""

LEVELS: Final = np.append(np.tile(RUN_LEVELS, RUN_ZEROS_MAX), 0).astype(np.float32)
"""Last level of the run that each byte encodes, [RUN_ALPHABET]."""

Places = npt.NDArray[np.intp]


class RunWriter:
    """Streaming run-length encoder. Runs may span chunks."""

    def __init__(self) -> None:
        self._open_zeros = 0
        """Zeros since the last level that was written."""

    def write(self, places: Places, ends: Bytes, num_values: int) -> Bytes:
        """Encode the runs that end within the next `num_values` (>= 1) values.

        `places` [n] holds the ascending indices of the non-zero levels, and `ends` [n] their indices in RUN_LEVELS.
        """
        if not places.size:
            self._open_zeros += num_values
            return np.empty(0, np.uint8)
        before = -1 - self._open_zeros
        self._open_zeros = num_values - 1 - int(places[-1])
        strides = _strides(places, before)
        longs = np.flatnonzero(strides > RUN_ZEROS_MAX)
        if not longs.size:
            return _runs(strides.astype(np.uint8, copy=False), ends)
        num_empty, zeros = np.divmod(strides[longs] - 1, RUN_ZEROS_MAX)
        strides[longs] = zeros + 1
        return np.insert(_runs(strides.astype(np.uint8, copy=False), ends), np.repeat(longs, num_empty), EMPTY_RUN)


def _strides(places: Places, before: int) -> Bytes | Places:
    """Return the gaps between `places` [n], starting from `before`, as uint8 if none exceeds 255.

    Computing modulo 256 takes an eighth of the memory. The gaps sum to the full distance only if none overflowed.
    """
    lows = places.astype(np.uint8)
    strides = np.empty_like(lows)
    strides[0] = (int(places[0]) - before) % 256
    np.subtract(lows[1:], lows[:-1], out=strides[1:])
    is_whole = int(strides.sum(dtype=np.uint32)) == int(places[-1]) - before
    return strides if is_whole else np.diff(places, prepend=before)


def _runs(strides: Bytes, ends: Bytes) -> Bytes:
    """Combine run lengths (at most RUN_ZEROS_MAX) and RUN_LEVELS indices into bytes, overwriting `strides`."""
    strides -= 1
    strides *= len(RUN_LEVELS)  # a shift takes four times as long
    strides += ends
    return strides


def read_runs(runs: Bytes, scales: Vector, *, out: Vector) -> None:
    """Decode `runs` ([n] uint8) into `out` ([num_values] float32) with `scales` ([blocks] float32).

    Raises PayloadError for an invalid byte or a run beyond the end of `out`.
    """
    check_runs(runs)
    block_ends = np.arange(1, scales.size + 1) * STEP_BLOCK_VALUES
    start = 0
    for first, last in spans(runs.size, CHUNK_BYTES):
        chunk = runs[first:last]
        strides = np.right_shift(chunk, 2, dtype=np.uint8)
        strides += chunk != EMPTY_RUN
        places = np.cumsum(strides, dtype=np.intp)
        places -= 1
        end = start + int(places[-1]) + 1
        check_end(end - 1, out.size)
        blocks = slice(start // STEP_BLOCK_VALUES, (end - 1) // STEP_BLOCK_VALUES + 1)
        cuts = np.searchsorted(places, block_ends[blocks][:-1] - start)
        values = LEVELS.take(chunk, mode="clip")  # all in range; clipping is faster than checking
        values *= np.repeat(scales[blocks], np.diff(cuts, prepend=0, append=places.size))
        part = out[start:end]
        part.fill(0)
        part[places] = values
        start = end
    out[start:] = 0


def check_runs(runs: Bytes) -> None:
    """Raise PayloadError for an invalid byte or a trailing run of zeros."""
    if not runs.size:
        return
    if int(runs.max()) >= RUN_ALPHABET:
        raise refusal(f"byte {runs.max()} at offset {runs.argmax()} of its levels is not a valid run")
    if int(runs[-1]) == EMPTY_RUN:
        raise refusal("its last run has no level")


def check_end(last: int, num_values: int) -> None:
    """Raise PayloadError if index `last` is outside the payload's values."""
    if last >= num_values:
        raise refusal(f"its runs extend to value {last}, beyond its {num_values} values")
