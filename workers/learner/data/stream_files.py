"""Turn a `datasets.IterableDataset` into the files that learners lease, and say what prevents that."""

import os
import warnings
from collections.abc import Iterator
from copy import deepcopy
from functools import partial
from itertools import groupby
from typing import Any, Final

from torch.utils.data import get_worker_info

from isles.proto.errors import UsageError
from isles.proto.messages import SHARDS_MAX
from isles.proto.runtime.digests import digest_of
from isles.workers.learner import private_names
from isles.workers.learner.data import stream_stages
from isles.workers.learner.data.leased_stream import StreamFiles
from isles.workers.learner.data.stream_shards import SHARDS_MIN, FileExamples, StreamSource
from isles.workers.learner.data.stream_stages import File, Source, Tally, kind_of

RULES: Final = "divided by the rules of isles 0.6"
"""Part of a run's layout. Release 0.5 gives the cursors another meaning, and refuses a layout that is not its own."""


class DividedStream:
    """A data set, divided into files. The constructor may read the start of a few files of each source."""

    def __init__(self, dataset: Any) -> None:
        self._dataset, self._pid = dataset, os.getpid()
        last = private_names.last_stage_of(dataset)
        self._stages = list(stream_stages.stages_of(last))
        if shuffling := getattr(dataset, "_shuffling", None):  # datasets 4 orders the files only when it starts to read
            last = last.shuffle_data_sources(deepcopy(shuffling.generator))
        self._sources = stream_stages.divide(last)
        self._obstacles = {name for source in self._sources for name in source.obstacles}
        self._has_warned_of_loss = False
        self.num_sources = len(self._sources)
        self._template = _with_stage(dataset, stream_stages.build(self._sources[0].files[0]))
        """Cheaper to copy than the data set, which may list many files."""

    def layout(self, *, is_legacy: bool = False) -> str:
        """Describe the files and the shuffle order. Learners can share cursors only if these match."""
        states = [stage.generator.bit_generator.state for stage in self._stages if hasattr(stage, "generator")]
        order = f"shuffle {digest_of(str(states).encode())[:8]}" if states else "no shuffle"
        layout = f"num_shards={self._dataset.num_shards} and {order}"
        if is_legacy:
            return layout
        return f"{layout}, {RULES} into {'+'.join(str(len(source.files)) for source in self._sources)}"

    def files(self, *, is_legacy: bool = False) -> StreamFiles:
        """Return the files, and warn if they are read slowly, or differently than the script alone would read them.

        Args:
            is_legacy: Whether the run began with release 0.5. It then keeps that release's examples.
        """
        if private_names.saved_position_of(self._dataset):
            _warn("isles ignores the training stream's load_state_dict(), because the run keeps the position itself.")
        if is_legacy:
            return self._legacy_files()
        if (split := private_names.node_split_of(self._dataset)) is not None and split.world_size > 1:
            raise UsageError("The training stream uses split_dataset_by_node. Remove it, since isles divides the data.")
        sources = [self._source(source) for source in self._sources]
        self._warn_if_slow(min(source.num_files for source in sources))
        joins = [stage for stage in self._sources[0].files[0].above if stream_stages.is_without_replacement(stage)]
        return StreamFiles(sources, has_common_epochs=bool(joins))

    def _source(self, source: Source) -> StreamSource:
        num_files = min(len(source.files), SHARDS_MAX // self.num_sources)
        return StreamSource(num_files, partial(self._read, source, num_files), source.num_mixed)

    def _read(self, source: Source, num_files: int, number: int, epoch: int) -> FileExamples:
        tally, num_charged = Tally(), 0
        for file in source.files[number::num_files]:
            examples = self._examples(file, (number, epoch), tally)
            if self.num_sources == 1:
                yield from ((example, 0.0) for example in examples)
                continue
            # The probabilities apply before any later filter or packing, so examples share the cost of their inputs.
            for count, group in groupby(examples, key=lambda _: tally.count):
                outputs = list(group)
                cost, num_charged = (count - num_charged) / len(outputs) / source.weight, count
                yield from ((example, cost) for example in outputs)
        return (tally.count - num_charged) / source.weight

    def _examples(self, file: File, seed: tuple[int, int], tally: Tally) -> Iterator[Any]:
        """Yield a file's examples. Warn if packing loses them all, since only a few files were probed for that."""
        self._renew_threads()
        is_empty, stage = True, stream_stages.build(file, seed, tally)
        for example in _with_stage(self._template, stream_stages.Sealed(stage) if get_worker_info() else stage):
            is_empty = False
            yield example
        if is_empty and not self._has_warned_of_loss and stream_stages.is_emptied_by_map(file):
            self._has_warned_of_loss = True
            _warn(
                "A batched map() returns nothing for a file of the training stream that has examples. isles runs it on "
                "each file, so packing loses files that are too small. Join them, or pack the data beforehand."
            )

    def _renew_threads(self) -> None:
        """Give `decode` new threads in a forked process. It would wait for ever for those that a probe has started."""
        if self._pid != os.getpid():
            self._pid = os.getpid()
            for stage in self._stages:
                if (pool := getattr(stage, "decoding_pool", None)) is not None:
                    vars(pool).update(vars(type(pool)(pool.max_workers)))

    def _warn_if_slow(self, num_files: int) -> None:
        if self._obstacles:
            _warn(
                f"The training stream's files count as one after {', and after '.join(sorted(self._obstacles))}. "
                f"At most {SHARDS_MIN} workers can share it, each reads all of it, and a restart reads it again from "
                "the start. If that is slow, apply the operation beforehand and save the result as files."
            )
        elif num_files < SHARDS_MIN:
            _warn(
                f"The training stream has too few files to divide ({num_files}), so several workers read the same "
                f"file, and each keeps a part. If that is slow, split the data into {SHARDS_MIN} or more files."
            )

    def _legacy_files(self) -> StreamFiles:
        """Run the whole pipeline on each file, except after `skip` or `take`."""
        is_cut = any(map(stream_stages.is_cut, self._stages))
        num_files = 1 if is_cut else min(max(1, self._dataset.num_shards), SHARDS_MAX)
        names = {"Repeat": "repeat()"} | dict.fromkeys(stream_stages.INTERLEAVING, "interleave_datasets()")
        changed = self._obstacles | {names[kind] for kind in map(kind_of, self._stages) if kind in names}
        if changed and num_files > 1:
            _warn(
                f"This run began with isles 0.5, and keeps applying {'; '.join(sorted(changed))} to each file of the "
                "training stream on its own, which gives other examples than the script asks for. Start a new run."
            )

        def read(number: int, epoch: int) -> FileExamples:
            part = self._dataset.shard(num_files, number)
            part.set_epoch(0 if is_cut else epoch)
            yield from ((example, 0.0) for example in part)
            return 0.0

        return StreamFiles([StreamSource(num_files, read)], is_legacy=True)


def _with_stage(dataset: Any, stage: Any) -> Any:
    """Return a new data set with the features and format of this one, and another pipeline."""
    other = dataset.skip(0)
    vars(other).update(_ex_iterable=stage, _shuffling=None, _distributed=None)
    return other


def _warn(text: str) -> None:
    warnings.warn(text, stacklevel=3)
