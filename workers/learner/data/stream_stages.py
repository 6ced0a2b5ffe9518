"""Take the pipeline of a `datasets.IterableDataset` apart, into a pipeline for each file.

A pipeline is a tree of stages, such as a file reader, a map and a shuffle. `IterableDataset.shard` runs all of them on
each file, which changes the result of those that count, repeat or mix examples. Here, each kind of stage has a rule:

- One that treats each example on its own runs on each file.
- `repeat` is left to the run's epochs, and the mixing of `shuffle` and `interleave_datasets` to `LeasedStream`.
- Any other stage, including an unknown one, runs unchanged. It counts as one file, with all that it reads.

These rules give cursors their meaning, so stored runs depend on them.
"""

import copy
import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, Final, NamedTuple

import numpy as np

from isles.proto.messages import SHARD_GROUPS_MAX

PER_EXAMPLE: Final = frozenset({"Mapped", "Filtered", "Formatted", "RebatchedArrow", "SelectColumns", "BufferShuffled"})
INTERLEAVING: Final = frozenset({"CyclingMultiSources", "RandomlyCyclingMultiSources"})
MIXED_FILES_MAX: Final = 64
"""Limit of the files that are read at a time because they are small. More would hardly change a batch."""
PROBED_FILES: Final = 4
"""Files whose length stands for that of all. Opening one may take a request to a server."""
PROBED_EMPTY_FILES_MAX: Final = 32


class File(NamedTuple):
    """The pipeline of one file."""

    base: Any
    """A file reader, or a stage that cannot be divided."""
    number: int | None = None
    """Which of the reader's files to read."""
    above: tuple[Any, ...] = ()
    """The stages that follow, in the order in which they run."""


@dataclass(frozen=True)
class Source:
    """The files of a stream, or of one of the streams that it interleaves."""

    files: list[File]
    num_mixed: int = 1
    weight: float = 1.0
    obstacles: frozenset[str] = frozenset()
    """The operations after which several files count as one."""

    def then(self, stage: Any) -> Source:
        return replace(self, files=[file._replace(above=(*file.above, stage)) for file in self.files])


@dataclass
class Tally:
    """The examples that a file has given to `interleave_datasets`."""

    count: int = 0


def kind_of(stage: Any) -> str:
    return type(stage).__name__.removesuffix("Iterable").removesuffix("Examples")


def stages_of(stage: Any) -> Iterator[Any]:
    """Yield a stage, and all that it reads from."""
    yield stage
    for source in _inputs(stage):
        yield from stages_of(source)


def is_cut(stage: Any) -> bool:
    """Return whether a stage is `skip` or `take`, with which scripts hold out examples."""
    return hasattr(stage, "split_when_sharding")


def is_without_replacement(stage: Any) -> bool:
    return getattr(stage, "stopping_strategy", "") == "all_exhausted_without_replacement"


def divide(stage: Any, *, may_interleave: bool = True, is_repeated: bool = True) -> list[Source]:
    """Return the sources of a pipeline.

    Args:
        stage: Its last stage.
        may_interleave: Whether the result may have several sources.
        is_repeated: Whether the pipeline starts again as soon as it ends, so that `repeat` changes nothing.
    """
    kind = kind_of(stage)
    if not _inputs(stage):
        return [Source([File(stage, number) for number in range(stage.num_shards)] or [File(stage)])]
    if obstacle := _obstacle(stage, may_interleave=may_interleave):
        return _undivided(stage, obstacle)
    if kind in INTERLEAVING:
        return _interleave(stage)
    if hasattr(stage, "ex_iterables"):
        parts = [divide(one, may_interleave=False, is_repeated=False)[0] for one in stage.ex_iterables]
        files = [file for part in parts for file in part.then(stage).files]
        obstacles = frozenset(name for part in parts for name in part.obstacles)
        return [Source(files, max(part.num_mixed for part in parts), obstacles=obstacles)]
    return _follow(
        stage, divide(stage.ex_iterable, may_interleave=may_interleave, is_repeated=is_repeated), is_repeated
    )


def build(file: File, seed: tuple[int, int] = (0, 0), tally: Tally | None = None) -> Any:
    """Return the last stage of a new pipeline for a file. `seed` changes the order of its shuffles."""
    if file.number is None:
        stage = _copy_tree(file.base, seed)
    else:
        stage = file.base.shard_data_sources(file.base.num_shards, file.number)
    for outer in file.above:
        if hasattr(outer, "ex_iterables"):
            stage = _Member(stage, outer, tally if tally and kind_of(outer) in INTERLEAVING else Tally())
        else:
            stage = _copy(outer, seed, ex_iterable=stage)
    return stage


def is_emptied_by_map(file: File) -> bool:
    """Return whether a batched map, such as one that packs texts, gets examples from a file and returns none."""
    return any(
        _length(file._replace(above=file.above[:place]), 1)
        and not _length(file._replace(above=file.above[: place + 1]), 1)
        for place, stage in enumerate(file.above)
        if kind_of(stage) == "Mapped" and stage.batched
    )


def _inputs(stage: Any) -> list[Any]:
    return [stage.ex_iterable] if hasattr(stage, "ex_iterable") else list(getattr(stage, "ex_iterables", ()))


def _obstacle(stage: Any, *, may_interleave: bool) -> str:
    """Name the operation if this stage gives other examples when it runs on each file."""
    kind = kind_of(stage)
    if kind in INTERLEAVING:
        has_repeats = is_without_replacement(stage) and any(kind_of(one) == "Repeat" for one in stages_of(stage))
        is_plain = may_interleave and len(stage.ex_iterables) <= SHARD_GROUPS_MAX and not has_repeats
        return "" if is_plain else "this use of interleave_datasets()"
    if kind == "VerticallyConcatenatedMultiSources":
        is_endless = any(getattr(one, "num_times", 1) is None for one in stages_of(stage))
        return "repeat(None) inside concatenate_datasets()" if is_endless else ""
    if getattr(stage, "with_indices", False):
        return "with_indices=True, add_column() or batch(by_column=...)"
    if getattr(stage, "drop_last_batch", False):
        return "drop_last_batch=True"
    if kind in PER_EXAMPLE or kind == "InterleavedShards" or (kind == "Repeat" and stage.num_times != 0):
        return ""
    return "concatenate_datasets(axis=1)" if kind.startswith("Horizontally") else f"{kind.lower()}()"


def _undivided(stage: Any, *obstacles: str) -> list[Source]:
    has_files = any(one.num_shards > 1 for one in stages_of(stage))
    return [Source([File(stage)], obstacles=frozenset(obstacles if has_files else ()))]


def _interleave(stage: Any) -> list[Source]:
    weights = getattr(stage, "probabilities", None)
    if weights is None:
        weights = [1 / len(stage.ex_iterables)] * len(stage.ex_iterables)
    return [
        replace(divide(one, may_interleave=False)[0].then(stage), weight=float(weight))
        for one, weight in zip(stage.ex_iterables, weights, strict=True)
        if weight
    ]


def _follow(stage: Any, sources: list[Source], is_repeated: bool) -> list[Source]:
    """Add a stage with one input to the pipelines of that input."""
    kind = kind_of(stage)
    if kind == "Repeat":
        return sources if is_repeated else [replace(one, files=one.files * stage.num_times) for one in sources]
    if kind == "InterleavedShards":  # the part of `shuffle` that reads several files at a time
        if obstacles := [name for source in sources for name in source.obstacles]:
            return _undivided(stage, *obstacles)
        return [replace(one, num_mixed=min(len(one.files), one.num_mixed * stage.max_input_shards)) for one in sources]
    if kind == "BufferShuffled":
        return [_shuffle(stage, source) for source in sources]
    if kind == "Mapped" and stage.batched and any(_regroups_files(stage, source) for source in sources):
        return _undivided(stage, "a batched map() that joins the examples of files smaller than its batch_size")
    return [source.then(stage) for source in sources]


def _shuffle(stage: Any, source: Source) -> Source:
    """Divide a shuffle buffer among the files that are read at a time. Read more if they are small."""
    size = math.ceil(stage.buffer_size * source.weight / source.num_mixed)
    num_mixed = source.num_mixed
    if num_mixed < len(source.files):
        span = 2 * size  # the script's buffer keeps half of its examples each time that it is full
        lengths = [length for _, length in _probe(source, span)] or [1]
        num_to_fill = num_mixed * span * len(lengths) // sum(lengths)
        num_mixed = max(num_mixed, min(num_to_fill, len(source.files), MIXED_FILES_MAX))
    return replace(source.then(_copy(stage, buffer_size=size)), num_mixed=num_mixed)


def _regroups_files(stage: Any, source: Source) -> bool:
    """Return whether a map, such as one that packs texts, needs several files for a batch and changes its length."""
    if len(source.files) == 1:
        return False
    if (stage.batch_size or 0) <= 0:  # the whole stream is one batch
        return True
    return any(
        length < stage.batch_size and _length(file._replace(above=(*file.above, stage)), length + 1) != length
        for file, length in _probe(source, stage.batch_size)
    )


def _probe(source: Source, limit: int) -> Iterator[tuple[File, int]]:
    """Yield a few files that have examples, from all parts of a source, with their lengths up to `limit`."""
    stride = math.ceil(len(source.files) / PROBED_FILES)
    files = (file for first in range(stride) for file in source.files[first::stride])
    lengths = ((file, _length(file, limit)) for file in islice(files, PROBED_FILES + PROBED_EMPTY_FILES_MAX))
    return islice(((file, length) for file, length in lengths if length), PROBED_FILES)


def _length(file: File, limit: int) -> int:
    return sum(1 for _ in islice(build(file), limit))


def _copy(stage: Any, seed: tuple[int, int] = (0, 0), **changes: Any) -> Any:
    """Copy a stage without its position, which readers must not share."""
    stage = copy.copy(stage)
    lists = {name: [*value] for name, value in vars(stage).items() if type(value) is list}  # a map's event loops
    vars(stage).update(lists | changes, _state_dict=None)
    if any(seed) and hasattr(stage, "generator"):
        stage.generator = np.random.default_rng([copy.deepcopy(stage.generator).integers(1 << 63), *seed])
    return stage


def _copy_tree(stage: Any, seed: tuple[int, int]) -> Any:
    seed = (0, 0) if is_cut(stage) else seed  # another order would hold out other examples
    inputs = [_copy_tree(one, seed) for one in _inputs(stage)]
    if hasattr(stage, "ex_iterable"):
        return _copy(stage, seed, ex_iterable=inputs[0])
    return _copy(stage, seed, ex_iterables=inputs) if inputs else _copy(stage)


class Sealed:
    """Hides a pipeline's stages from `datasets`, which would divide and reseed them in a loader's process."""

    num_shards = 1

    def __init__(self, stage: Any) -> None:
        self._stage = stage

    def __getattr__(self, name: str) -> Any:
        if name in ("ex_iterable", "ex_iterables", "shift_rngs"):
            raise AttributeError(name)
        return getattr(object.__getattribute__(self, "_stage"), name)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._stage)

    def split_shard_indices_by_worker(self, *_: Any, **__: Any) -> list[int]:
        return [0]

    def shard_data_sources(self, *_: Any, **__: Any) -> Sealed:
        return self


class _Member:
    """Stands in for a stage that joins several streams, with only one of them. It counts the examples that pass."""

    def __init__(self, stage: Any, joined: Any, tally: Tally) -> None:
        self.is_typed, self.features = joined.is_typed, joined.features
        self.iter_arrow = self._iter_arrow if joined.iter_arrow else None
        self._stage, self._tally = stage, tally

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_stage"), name)

    def __iter__(self) -> Iterator[Any]:
        for item in self._stage:
            self._tally.count += 1
            yield item

    def _iter_arrow(self) -> Iterator[Any]:
        for key, table in self._stage.iter_arrow():
            self._tally.count += len(table)
            yield key, table
