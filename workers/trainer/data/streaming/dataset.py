"""Open the sources of `--streaming`: list them, and read nothing but their validation samples."""

import json
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from isles.proto.errors import UsageError
from isles.proto.messages import SHARDS_MAX
from isles.proto.runtime.digests import digest_of
from isles.workers.trainer.data.context import SkippedRowsError
from isles.workers.trainer.data.mixing.mixed_stream import SHARDS_PER_INTERLEAVED
from isles.workers.trainer.data.mixing.mixture import (
    Selection,
    WeightedSources,
    interleaved,
    mixed_validation,
    short_labels,
)
from isles.workers.trainer.data.notes import Notes, counted
from isles.workers.trainer.data.prepared import PreparedData, RowLengths
from isles.workers.trainer.data.row_counts import RowCounts
from isles.workers.trainer.data.settings import DataSettings, joined_pins
from isles.workers.trainer.data.sources import check_disjoint
from isles.workers.trainer.data.streaming.listing import Listing, list_source
from isles.workers.trainer.data.streaming.parts import PART_BYTES_MAX
from isles.workers.trainer.data.streaming.source import Converter, StreamedSource
from isles.workers.trainer.data.streaming.stores import File
from isles.workers.trainer.data.text import TOKEN_TYPE, TextBuilder, decode_example

CLEAN_ROWS_MIN: Final = 1000
"""A sample of this many rows without a loss shows that a source loses less than the limit."""


@dataclass(frozen=True)
class _Sample:
    """Examples in memory. `longest_bytes` is the limit for the whole source."""

    examples: Sequence[bytes]
    longest_bytes: int

    def __len__(self) -> int:
        return len(self.examples)

    def __getitem__(self, index: int) -> Any:
        return decode_example(self.examples[index])

    def __iter__(self) -> Iterator[Any]:
        return map(decode_example, self.examples)


def open_streams(
    settings: DataSettings, make_builder: Callable[[Notes], TextBuilder], context: int, *, is_fitted: bool
) -> PreparedData:
    """Describe streamed data. Its `train`, counts and previews are those of a sample.

    `context` is the most tokens of an example. With `is_fitted`, the `row_lengths` will decide it.

    Raises:
        UsageError: If a source is missing or refuses access, or a sampled record is malformed.
        UnreachableError: If a source's server does not answer.
    """
    notes, given, each = Notes(), settings.weights(), settings.per_source()
    excludes = settings.data_rules.excludes_validation_rows
    listings, evaluation = _list_files(settings, notes)
    converter, labels = Converter(make_builder(notes), notes), short_labels([one.data for one in each])
    sources, samples, previews, sample_warnings, lengths = [], [], [], [], []
    validation: list[_Sample] = []
    refusals: list[str] = []

    def sample(source: StreamedSource, listing: Listing) -> _Sample:
        notes.rows = RowCounts()
        examples, counts = source.sample(notes), notes.rows
        may_lose_rows = settings.limits_skipped_rows and (counts.lost or counts.num_kept < CLEAN_ROWS_MIN)
        if source.has_small_sample and ((is_fitted and counts.lengths) or may_lose_rows):
            full = _counts_of_full_sample(listing, source.settings, make_builder)
            counts = full if full.lengths or full.lost else counts
        lengths.append(RowLengths(listing.store.label, list(counts.lengths.items())))
        refusals.append(counts.refusal(listing.store.label) if settings.limits_skipped_rows else "")
        if not examples:
            failure = f"{listing.store.label} has no usable examples in the sample of its files."
            raise SkippedRowsError(
                " ".join([failure, *notes.sentences(), "Fix the data or pass other files."]), lengths
            )
        return _Sample(examples, context * TOKEN_TYPE.itemsize)

    for listing, own in zip(listings, each, strict=True):
        supplied = evaluation or listing
        if supplied.validation and (evaluation is None or not validation):
            validated = StreamedSource(
                supplied.store,
                supplied.validation,
                own,
                converter,
                is_excluded=excludes,
                setting="eval_data" if evaluation else None,
            )
            validation.append(sample(validated, supplied))
            sample_warnings.append(_sample_warning(supplied, validated))
            converter.builder.take_previews()
        source = StreamedSource(
            listing.store,
            listing.train,
            own,
            converter,
            num_shards_max=SHARDS_MAX // len(listings),
            holds_out=not supplied.validation,
        )
        sources.append(source)
        samples.append(sample(source, listing))
        previews.append(converter.builder.take_previews())
        if not supplied.validation:
            validation.append(samples[-1])
            sample_warnings += [_sample_warning(listing, source), _copies_warning(listing, source)]
    for refusal in filter(None, refusals):
        raise SkippedRowsError(refusal, lengths)
    sizes = [source.parts.num_bytes for source in sources]
    weights = given or [size / sum(sizes) for size in sizes]
    held_out = Selection(validation) if evaluation else mixed_validation(validation, weights, settings.data_version)
    metadata = converter.builder.describe()
    converter.new_warnings()  # those so far are returned below
    digests = [one.digest() for one in (*listings, *filter(None, [evaluation]))]
    digests += [digest_of(b"".join(one.examples)) for one in (*samples, *validation)]  # covers tokenizer and layout
    described = "; ".join(map(_describe, labels, weights, listings, sources, strict=True))
    warnings = [*notes.sentences(), *map(_few_shards_warning, labels, listings, sources, strict=True), *sample_warnings]
    tallies = notes.tallies() and f"{notes.tallies()} of the sample"
    filled = [source.count_filled_shards() for source in sources]
    return PreparedData(
        train=Selection(samples),
        validation=held_out,
        num_tokens=sum(len(example) for one in samples for example in one.examples) // TOKEN_TYPE.itemsize,
        digest=digest_of(json.dumps(digests).encode()),
        layout=metadata["layout"],
        labels=(),
        warnings=tuple(filter(None, warnings)),
        summary=f"streaming {described}; {counted(len(held_out), 'example')} for validation{tallies}",
        pinned=joined_pins([one.pinned for one in listings]) | (evaluation.pinned if evaluation else {}),
        counts={
            "num_examples": metadata["num_records"],
            "num_skipped_files": notes.totals["Skipped file"],
            "num_skipped_rows": notes.totals["Skipped row"],
            "num_truncated": notes.totals["Truncated row"],
            "num_files": sum(len(one.train) for one in listings),
            "num_bytes": sum(sizes),
        },
        previews=interleaved(previews),
        stop_token_ids=tuple(metadata["stop_token_ids"]),
        special_token_ids=tuple(metadata["special_token_ids"]),
        chat_template=metadata["chat_template"],
        system_prompt=metadata["system_prompt"],
        row_lengths=lengths,
        mixture=WeightedSources(sources, labels, weights, filled, mixes_files=settings.data_rules.mixes_streamed_files),
    )


def _counts_of_full_sample(
    listing: Listing, settings: DataSettings, make_builder: Callable[[Notes], TextBuilder]
) -> RowCounts:
    """Measure more rows than a small source can hold out. A malformed one ends that, and training will skip it."""
    notes = Notes()
    with suppress(UsageError):
        StreamedSource(listing.store, listing.train, settings, Converter(make_builder(notes), notes)).sample(notes)
    return notes.rows


def _by_identity(listing: Listing, files: Sequence[File]) -> dict[Hashable, str]:
    return {listing.store.identity(file): file.name for file in files}


def _without(listing: Listing, evaluation: Listing, notes: Notes, *, with_copies: bool) -> Listing:
    """Do not train on the files of `--eval-data`, which may lie within a source under another relative name."""
    taken, rest = set(map(evaluation.store.identity, evaluation.validation)), []
    for file in listing.train:
        if listing.store.identity(file) in taken:
            notes.add("Held out", "training file", "also named by --eval-data", file.name)
        else:
            rest.append(file)
    for file in dict.fromkeys(replace(listing, train=rest).copies_of(evaluation)) if with_copies else ():
        notes.add("Held out", "training file", "--eval-data has a copy", file.name)
        rest.remove(file)
    if not rest:
        raise UsageError(f"--eval-data names all files of {listing.store.label}. Leave it out to hold out a sample.")
    return replace(listing, train=rest)


def _list_files(settings: DataSettings, notes: Notes) -> tuple[list[Listing], Listing | None]:
    """List each source of `--data`, and `--eval-data`, whose files are left out of the sources."""
    listings = [list_source(one, "data", notes) for one in settings.per_source()]
    evaluation = list_source(settings, "eval_data", notes) if settings.eval_data else None
    excludes = settings.data_rules.excludes_validation_rows
    if evaluation is not None:
        listings = [_without(listing, evaluation, notes, with_copies=excludes) for listing in listings]
    elif len(listings) > 1:
        check_disjoint(
            [one.store.label for one in listings],
            [_by_identity(one, one.train) for one in listings],
            [_by_identity(one, one.validation) for one in listings],
        )
    for listing in listings if excludes else ():
        for other in [evaluation] if evaluation else listings:
            listing.refuse_excerpts(other)
    return listings, evaluation


def _describe(label: str, weight: float, listing: Listing, source: StreamedSource) -> str:
    size = source.parts.num_bytes
    power = min(4, max(1, (len(str(size)) - 1) // 3))
    files = f"{counted(len(listing.train), 'file')} with {size / 1000**power:,.1f} {'kMGT'[power - 1]}B"
    share = f" ({weight:.1%})" if weight < 1 else ""
    return f"{label}{share}: {files} in {counted(source.num_shards, 'shard')}"


def _sample_warning(listing: Listing, source: StreamedSource) -> str:
    if not (files := source.sampled_at_start):
        return ""
    more = f" and {counted(len(files) - 1, 'more file')}" if len(files) > 1 else ""
    return (
        f"The validation sample of {listing.store.label} has only early records of {files[0].name}{more}, because "
        "compressed files, JSON arrays and parquet row groups can only be read from their start. If the records are "
        "sorted, shuffle them, or pass --eval-data as JSONL without compression."
    )


def _copies_warning(listing: Listing, source: StreamedSource) -> str:
    if not source.trains_on_sample:
        return ""
    return (
        f"{listing.store.label} repeats a few rows, so its validation sample is also trained on. The validation loss "
        "will not show overfitting. Add data, or pass --eval-data."
    )


def _few_shards_warning(label: str, listing: Listing, source: StreamedSource) -> str:
    if len(listing.train) < SHARDS_PER_INTERLEAVED:
        for file in source.indivisible_files():
            if file.size > PART_BYTES_MAX:
                return (
                    f"Only one worker at a time can read {listing.store.place(file)}, and its other shards are "
                    "empty. For more, store it as JSONL or text in UTF-8, or as parquet with many row groups."
                )
    if source.num_shards >= SHARDS_PER_INTERLEAVED or source.parts.num_bytes <= source.num_shards * PART_BYTES_MAX:
        return ""
    return (
        f"At most {counted(source.num_shards, 'worker')} can read {label} at a time, because a compressed file is "
        "leased whole. For more, split or decompress its files."
    )
