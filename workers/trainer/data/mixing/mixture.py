"""Combine several sources of text into one training set: joined, or mixed by their weights."""

import json
import re
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, chain
from statistics import fmean
from typing import Any, Final

import numpy as np

from isles.proto.config.credentials import without_secrets
from isles.proto.messages import SHARDS_MAX
from isles.proto.observability.data_metrics import source_metrics
from isles.proto.runtime.digests import digest_of
from isles.workers.sampling.sampler import ExampleSampler, sampled_row, shuffled_index
from isles.workers.trainer.data.mixing.blocks import Block, BlockSource
from isles.workers.trainer.data.mixing.mixed_stream import MixedStream
from isles.workers.trainer.data.prepared import ExampleSet, PreparedData, shared_prompt
from isles.workers.trainer.data.row_keys import ranked
from isles.workers.trainer.data.settings import joined_pins
from isles.workers.trainer.data.text import TOKEN_TYPE, decode_example
from isles.workers.trainer.data.versions import DataRules

BLOCK_EXAMPLES: Final = 256
SHARD_EXAMPLES: Final = 64
"""A prepared source has shards of this size if that leaves as many shards, and if the broker has enough."""
LABEL_CHARS: Final = 40

Collate = Callable[[Sequence[Any]], Any]


class Selection:
    """All examples of several sets, or a sample of each, one set after the other. `orders` rank their rows."""

    def __init__(
        self,
        sets: Sequence[ExampleSet],
        counts: Sequence[int] = (),
        orders: Sequence[Any] = (),
        *,
        is_random: bool = False,
    ) -> None:
        self._sets, self._orders = sets, orders
        self._is_random = is_random
        self._firsts = list(accumulate(counts or map(len, sets), initial=0))

    @property
    def longest_bytes(self) -> int:
        return max(one.longest_bytes for one in self._sets)

    def source_of(self, index: int) -> int:
        return bisect_right(self._firsts, index) - 1

    def __len__(self) -> int:
        return self._firsts[-1]

    def locate(self, index: int) -> tuple[int, int]:
        """Return an example's set, and its row there."""
        source = self.source_of(index)
        first, end = self._firsts[source : source + 2]
        if self._orders:
            return source, int(self._orders[source][index - first])
        return source, sampled_row(index - first, end - first, len(self._sets[source]), is_random=self._is_random)

    def __getitem__(self, index: int) -> Any:
        source, row = self.locate(range(len(self))[index])
        return self._sets[source][row]

    def __iter__(self) -> Iterator[Any]:
        return (self[index] for index in range(len(self)))


@dataclass(frozen=True)
class WeightedSources:
    """Sources that each get a share of the tokens, and repeat independently. `MixedStream` describes the fields."""

    sources: Sequence[BlockSource]
    labels: Sequence[str]
    weights: Sequence[float]
    filled_shards: Sequence[int] = ()
    mixes_files: bool = False

    def batches(self, batch_size: int, collate: Collate, seed: int, shards: Mapping[int, int]) -> MixedStream:
        def decode(examples: list[bytes]) -> Any:
            return collate(list(map(decode_example, examples)))

        stream = MixedStream(
            self.sources,
            self.labels,
            self.weights,
            batch_size,
            decode,
            seed=seed,
            filled_shards=self.filled_shards,
            mixes_files=self.mixes_files,
        )
        stream.replace(shards)
        return stream


@dataclass(frozen=True)
class JoinedSources:
    """Sources that form one data set, with common epochs."""

    examples: Selection
    labels: Sequence[str]

    def batches(self, batch_size: int, collate: Collate, seed: int, shards: Mapping[int, int]) -> ExampleSampler:
        return _CountingSampler(self, batch_size, collate, seed, shards)


class _CountingSampler(ExampleSampler):
    def __init__(
        self, joined: JoinedSources, batch_size: int, collate: Collate, seed: int, shards: Mapping[int, int]
    ) -> None:
        self._labels, self._tokens = joined.labels, [0] * len(joined.labels)
        self._source_of = joined.examples.source_of

        def load(indices: list[int]) -> tuple[Any, list[int]]:
            examples = [joined.examples[index] for index in indices]
            return collate(examples), [len(ids) for ids, _ in examples]

        super().__init__(len(joined.examples), batch_size, load, seed=seed, shards=shards)

    def collate(self, indices: list[int]) -> Any:
        batch, lengths = super().collate(indices)
        for index, length in zip(indices, lengths, strict=True):
            self._tokens[self._source_of(index)] += length
        return batch

    def metrics(self) -> dict[str, float]:
        return source_metrics(self._labels, self._tokens)


class PreparedSource:
    """A `BlockSource` over prepared examples. Each pass deals them to the shards in its own random order."""

    def __init__(self, examples: ExampleSet, num_shards_max: int) -> None:
        self._examples = examples
        self.num_shards = min(len(examples), num_shards_max, max(SHARD_EXAMPLES, len(examples) // SHARD_EXAMPLES))
        self.pass_length = -(-len(examples) // self.num_shards)

    def blocks(self, shard: int, cursor: int, seed: int) -> Iterator[Block]:
        number, first = divmod(cursor, self.pass_length)
        size, start = len(self._examples), number * self.pass_length
        places = range(shard, size, self.num_shards)
        for slot in range(first, max(first + 1, len(places)), BLOCK_EXAMPLES):
            indices = (shuffled_index(place, size, f"{seed} {number}") for place in places[slot:][:BLOCK_EXAMPLES])
            pairs = map(self._examples.__getitem__, indices)
            examples = [np.where(labels < 0, ~ids, ids).astype(TOKEN_TYPE).tobytes() for ids, labels in pairs]
            end = slot + BLOCK_EXAMPLES if slot + BLOCK_EXAMPLES < len(places) else self.pass_length
            yield Block(start + slot, start + end, examples)


def combine(
    names: Sequence[str], parts: Sequence[PreparedData], weights: Sequence[float], *, has_eval: bool, data_version: int
) -> PreparedData:
    """Combine sources that were prepared one by one. With `has_eval`, each has the same validation examples."""
    labels, train = short_labels(names), Selection([part.train for part in parts])
    num_tokens = sum(part.num_tokens for part in parts)
    shares = weights or [part.num_tokens / num_tokens for part in parts]
    sources = [PreparedSource(part.train, SHARDS_MAX // len(parts)) for part in parts]
    lines = (f"{label} ({share:.1%}): {part.summary}" for label, share, part in zip(labels, shares, parts, strict=True))
    validation, keys = parts[0].validation, parts[0].validation_keys
    if not has_eval:
        orders = [] if keys is None else [ranked(part.validation_keys, "mixture") for part in parts]
        validation = mixed = mixed_validation([part.validation for part in parts], shares, data_version, orders)
        if orders:
            keys = np.array([parts[n].validation_keys[row] for n, row in map(mixed.locate, range(len(mixed)))])
    return PreparedData(
        train=train,
        validation=validation,
        validation_keys=keys,
        num_tokens=num_tokens,
        digest=digest_of(json.dumps([part.digest for part in parts]).encode()),
        layout=parts[shares.index(max(shares))].layout,
        labels=(),
        warnings=tuple(dict.fromkeys(chain.from_iterable(part.warnings for part in parts))),
        summary="; ".join(lines),
        pinned=joined_pins([part.pinned for part in parts]),
        counts={name: sum(part.counts[name] for part in parts) for name in parts[0].counts},
        previews=interleaved([part.previews for part in parts]),
        stop_token_ids=tuple(sorted({token for part in parts for token in part.stop_token_ids})),
        special_token_ids=tuple(sorted({token for part in parts for token in part.special_token_ids})),
        chat_template=max(part.chat_template for part in parts),
        system_prompt=shared_prompt(part.system_prompt for part in parts),
        row_lengths=[rows for part in parts for rows in part.row_lengths],
        mixture=WeightedSources(sources, labels, weights) if weights else JoinedSources(train, labels),
    )


def mixed_validation(
    sets: Sequence[ExampleSet], shares: Sequence[float], data_version: int, orders: Sequence[Any] = ()
) -> Selection:
    """Select as many examples as possible whose tokens have the given shares, and at least one of each set."""
    is_random = DataRules(data_version).validates_on_random_sample
    probes = [
        Selection([one], [min(len(one), BLOCK_EXAMPLES)], orders[n : n + 1], is_random=is_random)
        for n, one in enumerate(sets)
    ]
    sizes = [len(one) * fmean(len(ids) for ids, _ in probe) for one, probe in zip(sets, probes, strict=True)]
    total = min(size / share for size, share in zip(sizes, shares, strict=True))
    rows = zip(sets, sizes, shares, strict=True)
    counts = [max(1, round(len(examples) * total * share / size)) for examples, size, share in rows]
    return Selection(sets, counts, orders, is_random=is_random)


def interleaved(lists: Sequence[Sequence[Any]]) -> list[Any]:
    """Return the first item of each list, then the second, and so on."""
    return [one[index] for index in range(max(map(len, lists))) for one in lists if index < len(one)]


def short_labels(names: Sequence[str]) -> list[str]:
    """Return the last part of each source's name, or its last two parts if that is not unique."""

    def tail(name: str, count: int) -> str:
        parts = [part for part in without_secrets(name).split("/") if part and "*" not in part]
        return re.sub(r"[^!-~]", "_", "/".join(parts[-count:]))[-LABEL_CHARS:]

    lasts = [tail(name, 1) for name in names]
    return [last if lasts.count(last) == 1 else tail(name, 2) for name, last in zip(names, lasts, strict=True)]
