"""Levels of which most are zero, as bytes: a run of zeros and the level that ends it. See `StepCodec`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt

from isles.proto.codec.chunks import Bytes, Vector, spans
from isles.proto.codec.frame import refusal
from isles.proto.codec.registry import RUN_ALPHABET, RUN_LEVELS, RUN_ZEROS_MAX, STEP_BLOCK_VALUES

CHUNK_BYTES: Final = 1 << 16
"""Runs decoded at a time: with fewer, the calls themselves cost more than a second-level cache saves."""

EMPTY_RUN: Final = RUN_ALPHABET - 1
"""The byte of RUN_ZEROS_MAX zeros and no level."""

STRIDES: Final = np.append(np.arange(EMPTY_RUN) // len(RUN_LEVELS) + 1, RUN_ZEROS_MAX)
"""[RUN_ALPHABET] values that each byte stands for."""

LEVELS: Final = np.append(np.tile(RUN_LEVELS, RUN_ZEROS_MAX), 0).astype(np.float32)
"""[RUN_ALPHABET] the last of them."""

Places = npt.NDArray[np.intp]


class RunWriter:
    """Turns consecutive levels into runs; a run may go on from one chunk to the next."""

    def __init__(self) -> None:
        self._open_zeros = 0
        """Zeros since the last level that was written."""

    def write(self, places: Places, ends: Bytes, num_values: int) -> Bytes:
        """The runs that end within the next `num_values` values (at least one).

        `places` [n], ascending, are those of the levels that are not zero, and `ends` [n] those levels' own places in
        RUN_LEVELS.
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
    """The distances [n] between `places` [n], the first one that to `before`: as bytes if none is above 255.

    They are reckoned modulo 256, in an eighth of the memory: if none was longer, they add up to the whole way.
    """
    lows = places.astype(np.uint8)
    strides = np.empty_like(lows)
    strides[0] = (int(places[0]) - before) % 256
    np.subtract(lows[1:], lows[:-1], out=strides[1:])
    is_whole = int(strides.sum(dtype=np.uint32)) == int(places[-1]) - before
    return strides if is_whole else np.diff(places, prepend=before)


def _runs(strides: Bytes, ends: Bytes) -> Bytes:
    """The bytes of runs of `strides` values, at most RUN_ZEROS_MAX, and the places in RUN_LEVELS of what ends them.

    They are written where the strides were.
    """
    strides -= 1
    strides *= len(RUN_LEVELS)  # a shift takes four times as long
    strides += ends
    return strides


def add_up(strides: Bytes) -> Places:
    """The sums of the first 1, 2, ... n of `strides` [n]."""
    return np.cumsum(strides, dtype=np.intp)


def read_runs(runs: Bytes, scales: Vector, *, out: Vector, add_up: Callable[[Bytes], Places] = add_up) -> None:
    """Decodes `runs` ([n] uint8) into `out` ([num_values] float32), given the scales [blocks] float32.

    `add_up` may be given by who has a faster one. Raises PayloadError for a byte that stands for no run, and for levels
    beyond the last value.
    """
    check_runs(runs)
    borders = np.arange(1, scales.size + 1) * STEP_BLOCK_VALUES
    start = 0
    for first, last in spans(runs.size, CHUNK_BYTES):
        chunk = runs[first:last]
        strides = np.right_shift(chunk, 2, dtype=np.uint8)
        strides += chunk != EMPTY_RUN
        places = add_up(strides)
        places -= 1
        end = start + int(places[-1]) + 1
        check_end(end - 1, out.size)
        blocks = slice(start // STEP_BLOCK_VALUES, (end - 1) // STEP_BLOCK_VALUES + 1)
        cuts = np.searchsorted(places, borders[blocks][:-1] - start)
        values = LEVELS.take(chunk, mode="clip")  # all are in range, and to clip is faster than to ask
        values *= np.repeat(scales[blocks], np.diff(cuts, prepend=0, append=places.size))
        part = out[start:end]
        part.fill(0)
        part[places] = values
        start = end
    out[start:] = 0


def check_runs(runs: Bytes) -> None:
    """Raises PayloadError for bytes that stand for no run, or for zeros that no level follows."""
    if not runs.size:
        return
    if int(runs.max()) >= RUN_ALPHABET:
        raise refusal(f"byte {runs.max()} at place {runs.argmax()} of its levels stands for no run")
    if int(runs[-1]) == EMPTY_RUN:
        raise refusal("its last run has no level")


def check_end(last: int, num_values: int) -> None:
    """Raises PayloadError if the `last` value of some runs is none of a payload's."""
    if last >= num_values:
        raise refusal(f"its runs go on to value {last}, beyond its {num_values}")
