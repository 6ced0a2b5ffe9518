"""Load training data as memory-mapped datasets. The first call prepares the data; later calls open the cache.

Example:
    data = load_text(DataSettings(data="chats.jsonl"), tokenizer, context=1024)
    input_ids, labels = data.train[0]
"""

import json
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from isles.proto.errors import UsageError, shown
from isles.proto.runtime.digests import digest_of
from isles.workers.trainer.data import labelled_text, seq2seq, tables, text
from isles.workers.trainer.data.chats.template import read_chat_template
from isles.workers.trainer.data.classes import Classes, missing_classes, stored_classes
from isles.workers.trainer.data.context import Context, SkippedRowsError
from isles.workers.trainer.data.encoder import Encoder, tokenizer_fingerprint
from isles.workers.trainer.data.formats.readers import image_columns, reading, table_batches
from isles.workers.trainer.data.formats.table import format_of
from isles.workers.trainer.data.marked_files import mark_rows
from isles.workers.trainer.data.mixing.mixture import combine
from isles.workers.trainer.data.notes import PLACES_MAX, Notes, counted
from isles.workers.trainer.data.prepared import PreparedData as PreparedData  # noqa: PLC0414 - part of this module's API
from isles.workers.trainer.data.prepared import RowLengths
from isles.workers.trainer.data.records.layouts import Layouts
from isles.workers.trainer.data.row_counts import RowCounts
from isles.workers.trainer.data.settings import CLASSIFICATION, DataSettings, split_sources
from isles.workers.trainer.data.sources import (
    NoFilesError,
    Sources,
    check_disjoint_files,
    find_sources,
    suggest_streaming_files,
)
from isles.workers.trainer.data.split_column import MarkedFiles
from isles.workers.trainer.data.splits import REPEATED_SHARE, Split, StoredSource, split_stored
from isles.workers.trainer.data.storage.cache import cached, fingerprint
from isles.workers.trainer.data.storage.preparation import Builder, write_splits
from isles.workers.trainer.data.storage.store import Examples
lazy from isles.workers.trainer.data import images
lazy from isles.workers.trainer.data.streaming.dataset import open_streams

PROMPT_CHARS_SHOWN: Final = 120
"""Enough of a prompt to find it in its file."""


def load_text(
    settings: DataSettings,
    tokenizer: Any,
    context: int | Context,
    *,
    vocab_size: int | None = None,
    truncate: bool = True,
    is_seq2seq: bool = False,
) -> PreparedData:
    """Load examples for a language model.

    Args:
        settings: Where the data is and how to read it.
        tokenizer: A transformers tokenizer, which is not modified, or None for UTF-8 bytes.
        context: Most tokens in an example. Text is packed into windows, and other records are truncated.
        vocab_size: Token IDs must be below this. Defaults to the size of the tokenizer.
        truncate: With False, records are kept whole even if they exceed the context. For inspection only.
        is_seq2seq: Whether an encoder reads the prompts. A prompt and its completion may then each fill the context.

    Raises:
        UsageError: If the data is missing, malformed or ambiguous, or has nothing to train on; or if the chat template
            is unusable.
    """
    if CLASSIFICATION in split_sources(settings.layout):
        raise UsageError(f"--layout {CLASSIFICATION} needs a classifier. Pass --model, or another --layout.")
    tokens, window, is_fitted = Context.of(context)
    if tokens < 2:
        raise UsageError(f"A context of {tokens} leaves no token to predict. Pass --context 2 or more.")
    vocab_size = vocab_size or (256 if tokenizer is None else len(tokenizer))
    if settings.chat_template and tokenizer is None:
        raise UsageError(
            f"--chat-template {settings.chat_template} needs a model's tokenizer, and the byte-level GPT has none. "
            "Pass --model, or remove --chat-template."
        )
    template = read_chat_template(settings.chat_template) if settings.chat_template else ""
    key = [tokenizer_fingerprint(tokenizer), tokens, window, vocab_size, truncate, template]
    if is_seq2seq:
        key += ["seq2seq", seq2seq.target_language(tokenizer)]
    builder_class = seq2seq.Seq2SeqBuilder if is_seq2seq else text.TextBuilder
    weights, each = settings.weights(), settings.per_source()

    def builder(
        source: DataSettings, others: dict[Path, DataSettings], marked: MarkedFiles | None = None
    ) -> Callable[[Notes], text.TextBuilder]:
        arguments = (source, tokenizer, template, context, vocab_size, truncate)
        return partial(builder_class, *arguments, file_settings=others, marked=marked)

    if settings.streaming:
        return open_streams(settings, builder(each[0], {}), 2 * tokens if is_seq2seq else tokens, is_fitted=is_fitted)
    notes = [Notes() for _ in each]
    found = [find_sources(one, own, images=False) for one, own in zip(each, notes, strict=True)]
    check_disjoint_files(settings, found)
    for source, files in zip(each, found, strict=True):
        mark_rows(files, source, each[0])
    validated = {path: rows for files in found for path, rows in files.marked.validation.items()}
    supplied = {path: source for source, files in zip(each, found, strict=True) for path in files.validation}
    entries = []
    for source, files, own_notes in zip(each, found, notes, strict=True):
        if settings.eval_data and source.reading() != each[0].reading():
            own_key, others = [*key, each[0].reading()], dict.fromkeys(files.validation, each[0])
        elif len(supplied) > len(files.validation) and settings.data_rules.excludes_validation_rows:
            own_key, others = [*key, fingerprint(supplied), [one.reading() for one in each]], supplied
        else:
            own_key, others = key, {}
        files.excluded = [*others]
        marked = MarkedFiles(files.marked.train, validated)
        entries.append(_prepare(source, files, own_notes, own_key, builder(source, others, marked)))
    _check_rows(entries)
    splits = split_stored([entry.stored for entry in entries], settings.data_version)
    pairs = zip(entries, splits, strict=True)
    parts = [_open(*pair, text.decode_example, tokenizer, counts_examples=False) for pair in pairs]
    if len(parts) == 1:
        return parts[0]
    names = [source.data for source in each]
    return combine(names, parts, weights, has_eval=bool(settings.eval_data), data_version=settings.data_version)


def load_images(settings: DataSettings) -> PreparedData:
    """Load examples for an image classifier, from class folders or from tables with an image and a label column.

    Raises:
        UsageError: If the data is missing or malformed, or has fewer than two classes.
    """
    if settings.streaming or settings.data_weights:
        raise UsageError("--streaming and --data-weights apply only to text. Leave them out for images.")
    first, *others = (source.reading() for source in settings.per_source())
    if any(other != first for other in others):
        raise UsageError("Sources of images share their classes and columns. Pass each column flag once.")
    settings = settings.model_copy(update=first)

    sources = find_sources(settings, notes := Notes(), images=True)
    mark_rows(sources, settings, settings, has_labels=True)
    builder = partial(images.ImageBuilder, settings, sources.marked)
    entry = _prepare(settings, sources, notes, "images", builder, images.label_of)
    indices = {label: index for index, label in enumerate(entry.metadata["labels"])}
    return _open_rows(entry, partial(images.decode_example, indices))


def load_labelled_text(
    settings: DataSettings, tokenizer: Any, context: int, *, vocab_size: int = sys.maxsize
) -> PreparedData:
    """Load `(inputs, label)` examples for a text classifier. Raises UsageError if the data is missing or ambiguous."""
    settings = _as_one_source(settings, "labelled text")
    if settings.layout not in ("auto", CLASSIFICATION) or settings.prompt_column or settings.completion_column:
        raise UsageError(f"This model is a text classifier, which has no other layout. {labelled_text.CHOOSE}")
    sources = find_sources(settings, notes := Notes(), images=False)
    mark_rows(sources, settings, settings, has_labels=True)
    key = [CLASSIFICATION, tokenizer_fingerprint(tokenizer), context, vocab_size]
    builder = partial(labelled_text.LabelledTextBuilder, settings, tokenizer, context, vocab_size, sources.marked)
    entry = _prepare(settings, sources, notes, key, builder, labelled_text.label_of)
    return _open_rows(entry, labelled_text.decode_example, tokenizer)


def load_records(settings: DataSettings) -> PreparedData:
    """Load each record as a dict. Raises UsageError if the data is missing or malformed."""
    settings = _as_one_source(settings, "records")
    sources = find_sources(settings, notes := Notes(), images=False)
    mark_rows(sources, settings, settings, has_labels=True)
    builder = partial(tables.RecordBuilder, settings, sources.marked)
    return _open_rows(_prepare(settings, sources, notes, "records", builder), tables.decode_record)


def _as_one_source(settings: DataSettings, what: str) -> DataSettings:
    if settings.streaming or settings.data_weights:
        raise UsageError(f"--streaming and --data-weights apply only to language models. Leave them out for {what}.")
    first, *others = (source.reading() for source in settings.per_source())
    if any(other != first for other in others):
        raise UsageError(f"Sources of {what} share their columns. Pass each column flag once.")
    return settings.model_copy(update=first)


def holds_images(settings: DataSettings) -> bool:
    """Guess whether the data is for an image classifier, when there is no model to decide it."""
    if settings.streaming or settings.data_weights:
        return False
    files: set[Path] = set()
    for as_images in (True, False):
        with suppress(NoFilesError):
            files.update(find_sources(settings, Notes(), images=as_images).train)
    if tables := [path for path in files if format_of(path, settings.data_version).is_image_table]:
        with reading(min(tables)), min(tables).open("rb") as file:
            for batch in table_batches(min(tables), file):
                return bool(image_columns(batch.schema)) and not Layouts(settings.per_source()[0]).matching(
                    batch.schema.names
                )
    return 2 * sum(format_of(path).holds == "image" for path in files) > len(files)


class _Entry(NamedTuple):
    """One prepared source. `notes` are those from finding its files."""

    settings: DataSettings
    sources: Sources
    notes: Notes
    stored: StoredSource
    metadata: dict[str, Any]
    classes: dict[str, Classes]
    """For a classifier, those of each stored split."""


def _open_rows(entry: _Entry, decode: Callable[[bytes], Any], tokenizer: Any = None) -> PreparedData:
    """Open the only source of a task that counts examples."""
    _check_rows([entry])
    [split] = split_stored([entry.stored], entry.settings.data_version)
    return _open(entry, split, decode, tokenizer, counts_examples=True)


def _prepare(
    settings: DataSettings,
    sources: Sources,
    notes: Notes,
    key: object,
    make_builder: Callable[[Notes], Builder],
    label_of: Callable[[bytes], str] | None = None,
) -> _Entry:
    # `settings` may be a subclass with training options, and the files and `key` stand for names and revisions.
    names = set(DataSettings.model_fields) - {
        "data",
        "data_revision",
        "eval_data",
        "eval_data_revision",
        "chat_template",
        "streaming",
        "data_weights",
        "allow_skipped_rows",
    }
    files = [fingerprint(sources.train), fingerprint(sources.validation), fingerprint(sources.marked.validation)]
    folder, metadata = cached(
        [key, settings.model_dump(include=names), *files],
        partial(_build, settings, sources, make_builder),
    )
    if "failure" in metadata:
        raise SkippedRowsError(metadata["failure"], _row_lengths(settings, metadata))
    classes = {}
    if label_of:
        for name in ["train", "validation"] if sources.validation else ["train"]:
            classes[name] = stored_classes(folder / name, metadata["digest"], metadata["labels"], label_of)
    stored = StoredSource(folder, bool(sources.validation), classes.get("train"), metadata.get("window", 0))
    return _Entry(settings, sources, notes, stored, metadata, classes)


def _row_counts(settings: DataSettings, metadata: dict[str, Any]) -> list[tuple[str, RowCounts]]:
    """Return the name and the counts of the training split, and then of any supplied validation data."""
    names = {"train": settings.data, "validation": settings.eval_data or f"the validation split of {settings.data}"}
    return [(names[split], RowCounts.restored(state)) for split, state in metadata["rows"].items()]


def _row_lengths(settings: DataSettings, metadata: dict[str, Any]) -> list[RowLengths]:
    splits = _row_counts(settings, metadata)
    if not settings.data_rules.fits_context_by_split:
        return [RowLengths(settings.data, [item for _, rows in splits for item in rows.lengths.items()])]
    return [RowLengths(name, [*rows.lengths.items()], bool(number)) for number, (name, rows) in enumerate(splits)]


def _check_rows(entries: Sequence[_Entry]) -> None:
    """Raise SkippedRowsError if a split has lost too many rows."""
    lengths = [rows for entry in entries for rows in _row_lengths(entry.settings, entry.metadata)]
    for entry in entries:
        for name, rows in _row_counts(entry.settings, entry.metadata):
            if entry.settings.limits_skipped_rows and (refusal := rows.refusal(name)):
                raise SkippedRowsError(refusal, lengths)


def _name_groups(split: Split, decode: Callable[[bytes], Any], tokenizer: Any, system_prompt: str) -> str:
    """Quote the first prompt of each large group, or both its ends, without the system prompt that all rows have."""
    examples, encoder, names = Examples(split.train, decode), Encoder(tokenizer), []
    for row, size in split.large_groups[:PLACES_MAX]:
        inputs, labels = examples[row]
        if isinstance(inputs, np.ndarray):
            ids = inputs[: np.argmax(labels >= 0)]
        else:  # a classifier's text, or an image
            ids = np.array(inputs["input_ids"] if isinstance(inputs, dict) else [], np.int64)
        words = encoder.decode(ids[~np.isin(ids, [*encoder.special_ids.values()])]).replace(system_prompt, "", 1)
        prompt, half = " ".join(words.split()), PROMPT_CHARS_SHOWN // 2
        prompt = prompt if len(prompt) <= PROMPT_CHARS_SHOWN else f"{prompt[:half]} ... {prompt[-half:]}"
        names.append(f"{prompt!r} ({counted(size, 'row')})")
    return "; ".join(names) + "; and more" * (len(split.large_groups) > PLACES_MAX)


def _open(
    entry: _Entry, split: Split, decode: Callable[[bytes], Any], tokenizer: Any, *, counts_examples: bool
) -> PreparedData:
    settings, sources, notes, _, metadata, classes = entry
    warnings = [*notes.sentences(), *metadata["warnings"]]
    labels = metadata["labels"]
    train = Examples(split.train, decode, without=split.held_out)
    origin = "from --eval-data" if settings.eval_data else "supplied" if sources.validation else "held out"
    if split.validation:
        validation = Examples(split.validation, decode)
        if rows := split.held_out:
            classes = classes and {**classes, "train": np.delete(classes["train"], rows)}
            warnings.append(f"Skipped {counted(len(rows), 'example')} ({text.ALSO_VALIDATED}) of {settings.data}.")
            notes.totals["Skipped row"] += len(rows)
        if not train:
            raise UsageError(f"{warnings[-1]} None remains to train on. Pass other --eval-data, or leave it out.")
    elif rows := split.held_out:
        validation = Examples(split.train, decode, only=rows)
        classes = classes and {"train": np.delete(classes["train"], rows), "validation": classes["train"][rows]}
    else:
        validation, origin, classes = train, "reused", {}
        warnings.append("The only example is used for both training and validation. Add data or pass --eval-data.")
    totals = notes.totals + Counter[str](metadata["totals"])
    if split.repeated_share >= REPEATED_SHARE:
        warnings.append(
            f"{split.repeated_share:.0%} of the validation data of {settings.eval_data or settings.data} is also "
            "trained on. The validation loss will not show overfitting. Remove the copies, or pass other --eval-data."
        )
    elif split.related_share >= REPEATED_SHARE:
        cause = "" if sources.validation else " The groups of such rows are too few or too large to hold out whole."
        warnings.append(
            f"{split.related_share:.0%} of the validation rows of {settings.eval_data or settings.data} share their "
            f"question or conversation with a training row.{cause} Pass --eval-data with unseen ones."
        )
    elif split.reply_share >= REPEATED_SHARE:
        warnings.append(
            f"{split.reply_share:.0%} of the validation rows of {settings.eval_data or settings.data} have a long "
            "reply that is also trained on. The validation loss rewards memorising it. Pass --eval-data with unseen "
            "replies."
        )
    if split.large_groups:
        names = _name_groups(split, decode, tokenizer, metadata.get("system_prompt", ""))
        warnings.append(
            f"Validation takes all rows of {counted(len(split.large_groups), 'prompt')} of {settings.data}: {names}. "
            "If such a prompt is a task that the model must learn, pass --eval-data."
        )
    used = labels
    if classes:
        warnings += missing_classes(labels, classes["train"], classes["validation"], is_held_out=not sources.validation)
        used = [labels[index] for index in np.union1d(classes["train"], classes["validation"])]
    num_tokens = len(train) if counts_examples else train.num_bytes // text.TOKEN_TYPE.itemsize
    size = "" if counts_examples else f" with {counted(num_tokens, 'token')}"
    size += f" with {len(metadata['labels']):,} classes" if metadata["labels"] else ""
    layout = metadata["layout"] + (f" in {', '.join(map(shown, metadata['columns']))}" if "columns" in metadata else "")
    digest = metadata["digest"]
    if split.keys is not None:  # other texts with the same tokens are split differently
        digest = digest_of(digest.encode() + split.keys.tobytes())
    return PreparedData(
        train=train,
        validation=validation,
        num_tokens=num_tokens,
        digest=digest,
        layout=metadata["layout"],
        labels=tuple(metadata["labels"]),
        warnings=tuple(warnings),
        summary=f"{counted(metadata['num_records'], 'record')} ({layout}): "
        f"{counted(len(train), 'training example')}{size}, {len(validation):,} {origin} for validation"
        + metadata.get("tallies", ""),
        pinned=sources.pinned,
        counts={
            "num_examples": metadata["num_records"],
            "num_skipped_files": totals["Skipped file"],
            "num_skipped_rows": totals["Skipped row"] + totals["Skipped image"],
            "num_truncated": totals["Truncated row"],
        },
        previews=metadata["previews"],
        stop_token_ids=tuple(metadata.get("stop_token_ids", ())),
        special_token_ids=tuple(metadata.get("special_token_ids", ())),
        longest=metadata.get("longest", 0),
        chat_template=metadata.get("chat_template", ""),
        validation_classes=classes.get("validation"),
        validation_keys=split.keys,
        used_labels=tuple(used),
        system_prompt=metadata.get("system_prompt", ""),
        row_lengths=_row_lengths(settings, metadata),
    )


def _build(
    settings: DataSettings, sources: Sources, make_builder: Callable[[Notes], Builder], folder: Path
) -> dict[str, Any]:
    notes, digests = Notes(), []
    builder = make_builder(notes)
    if isinstance(builder, text.TextBuilder) and not sources.pinned:  # Hub datasets get the hint before their download
        suggest_streaming_files(settings.data, sources.train)
    excluded = sources.excluded or sources.validation
    if isinstance(builder, text.TextBuilder) and excluded and settings.data_rules.excludes_validation_rows:
        builder.exclude(excluded)  # documents cannot be taken out once they are packed
    splits = {"train": sources.train} | ({"validation": sources.validation} if sources.validation else {})
    with closing(write_splits(folder, splits, builder)) as results:
        for split, (count, digest) in zip(splits, results, strict=True):
            if not count:
                name = settings.data if split == "train" else settings.eval_data or settings.data
                failure = f"{name} has no usable {split} examples."
                failure = " ".join([failure, *notes.sentences(), "Fix the data or pass other files."])
                if not any(notes.rows.lengths):
                    raise UsageError(failure)
                return {"failure": failure, "rows": notes.state()["splits"]}  # cached for `load_fitted`
            digests.append(digest)
            notes.split = "validation"
    metadata = builder.describe()
    digest = digest_of(json.dumps([digests, metadata["labels"]]).encode())
    counted_items = {"warnings": notes.sentences(), "totals": dict(notes.totals), "tallies": notes.tallies()}
    return {**metadata, "digest": digest, "rows": notes.state()["splits"], **counted_items}
