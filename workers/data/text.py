"""Build language-model examples from data files: tokenise, mask, then pack or truncate.

An example is stored as int32 token IDs, with the bits inverted where a token is not trained on.
"""

from __future__ import annotations

import copy
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import numpy as np

from isles.proto.errors import UsageError
from isles.workers.data.chat import ChatExamples, ChatRenderer, Example
from isles.workers.data.chat_template import template_of
from isles.workers.data.encoder import PIECE_CHARS, Encoder, Ids, Mask
from isles.workers.data.layouts import IGNORED_LABEL, Chat, Completion, Content, Document, Layouts
from isles.workers.data.notes import Notes, RecordError
from isles.workers.data.progress import ReadProgress
from isles.workers.data.readers import read_records, reading
from isles.workers.data.settings import DataSettings
from isles.workers.data.store import Continuation

TOKEN_TYPE: Final = np.dtype("<i4")
PREVIEW_RECORDS: Final = 20
PREVIEW_DOCUMENT_TOKENS: Final = 1 << 14
TOKEN_CHARS_MAX: Final = 32
"""Text beyond this many characters per token of context is truncated without being tokenised."""


def decode_example(stored: bytes) -> tuple[Ids, Ids]:
    """Return `(input_ids, labels)` of a stored example."""
    values = np.frombuffer(stored, TOKEN_TYPE).astype(np.int64)
    return np.where(values < 0, ~values, values), np.where(values < 0, IGNORED_LABEL, values)


class TextBuilder:
    """Converts files to stored examples, and keeps counts and previews.

    The arguments are those of `load_text`, and `template`: the text of the `--chat-template` file, if there is one.
    """

    def __init__(
        self,
        settings: DataSettings,
        tokenizer: Any,
        template: str,
        context: int,
        vocab_size: int,
        truncate: bool,
        notes: Notes,
    ) -> None:
        self._layouts = Layouts(settings, notes)
        if template:
            tokenizer = copy.copy(tokenizer)
            tokenizer.chat_template = template
        self._tokenizer, self._encoder = tokenizer, Encoder(tokenizer)
        self._context, self._vocab_size, self._notes = context, vocab_size, notes
        self._limit = context if truncate else sys.maxsize
        self._pending: list[Ids] = []
        self._num_pending = 0
        self._counts: Counter[str] = Counter()
        self._first_places: dict[str, str] = {}
        self._previews: list[dict[str, Any]] = []
        self._template, self._is_version_1 = template, settings.data_version == 1
        if template:  # the file is saved with the result, so it must work even if the data has no chats
            self._chats = ChatExamples(tokenizer, settings.chat_template)
        self._stops: set[str] = set()
        self._is_seen = np.zeros(max(self._encoder.special_ids.values(), default=-1) + 1, bool)

    def examples(self, files: list[Path], progress: ReadProgress) -> Iterator[bytes]:
        """Yield the examples of one split."""
        for path in files:
            before = self._counts.total(), self._notes.totals.total()
            with reading(path), progress.open(path) as file:
                for place, record in read_records(path, file, self._layouts, self._notes):
                    for example in self._record(record, place):
                        progress.update(file)
                        yield example
            if before == (self._counts.total(), self._notes.totals.total()):
                self._notes.skip("file", "no records", path)
        yield from map(self._stored, self._last_windows())

    def describe(self) -> dict[str, Any]:
        """Return the metadata of all splits, once they have been read."""
        (layout, _), *others = self._counts.most_common()
        for other, count in others:
            place = f"{other} in {count:,} of the records, first at {self._first_places[other]}"
            self._notes.add("Included", "more layout", f"besides {layout}", place)
        special = self._encoder.special_ids
        return {
            "layout": layout,
            "labels": [],
            "num_records": self._counts.total(),
            "previews": self._previews,
            "stop_token_ids": sorted({special[token] for token in self._stops if token in special}),
            "special_token_ids": sorted({index for index in special.values() if self._is_seen[index]}),
            "chat_template": self._template,
        }

    def _stored(self, example: Ids) -> bytes:
        ids = np.maximum(example, ~example)
        self._is_seen[ids[ids < len(self._is_seen)]] = True
        return example.astype(TOKEN_TYPE).tobytes()

    @cached_property
    def _chats(self) -> ChatExamples:
        return ChatExamples(self._tokenizer)

    @cached_property
    def _version_1_chats(self) -> ChatRenderer:
        return ChatRenderer(self._tokenizer, self._notes)

    def _record(self, record: Any, place: str) -> Iterator[bytes]:
        try:
            layout, content = self._layouts.convert(record, place)
            for index, example in enumerate(map(self._stored, self._encode(content, place))):
                yield Continuation(example) if index and isinstance(content, Chat) else example
        except RecordError as error:
            self._notes.skip("file" if isinstance(record, Document) else "row", str(error), place)
        except UnicodeEncodeError as error:
            value = error.object[error.start]
            raise UsageError(f"{place}: {value!a} is not a Unicode character. Fix or remove the record.") from error
        else:
            self._counts[layout] += 1
            self._first_places.setdefault(layout, place)

    def _encode(self, content: Content, place: str) -> Iterable[Ids]:
        if isinstance(content, Document):
            return self._pack(self._encoder.document(content.blocks), place)
        if isinstance(content, Chat):
            self._template = self._template or template_of(self._tokenizer)
            return self._chat(content, place)
        if isinstance(content, Completion):
            if not content.completion.strip():
                raise RecordError("empty completion")
            text = content.prompt + self._encoder.with_eos(content.completion)
            example = Example(text, [(len(content.prompt), len(text))], [self._encoder.eos])
            if self._tokenizer is not None and not self._tokenizer.eos_token:
                self._notes.add("Trained no stop token in", "row", "the tokenizer has no EOS", place)
            return self._truncate([self._tokenise(example, is_chat=False)], place)
        if content.mask is None:
            return self._pack(content.blocks, place)
        return self._truncate([(next(iter(content.blocks)), content.mask, False)], place)

    def _chat(self, chat: Chat, place: str) -> list[Ids]:
        if self._is_version_1:
            self._stops.add(self._version_1_chats.end_of_turn or self._encoder.eos)
            example = Example(*self._version_1_chats.render(chat, place))
            return self._truncate([self._tokenise(example, is_chat=True)], place)
        warnings: dict[tuple[str, str], None] = {}  # each is counted once, and only if the chat is used
        rendered = self._chats.render(chat, lambda verb, reason: warnings.setdefault((verb, reason)))
        examples = self._truncate((self._tokenise(example, is_chat=True) for example in rendered), place)
        self._stops.add(self._chats.end_of_turn)
        for verb, reason in warnings:
            self._notes.add(verb, "chat", reason, place)
        return examples

    def _tokenise(self, example: Example, *, is_chat: bool) -> tuple[Ids, Mask, bool]:
        """Return the tokens, their mask, and whether text far beyond the context was left out."""
        text = example.text[: PIECE_CHARS + self._limit * TOKEN_CHARS_MAX]
        self._stops.update(example.stops)
        if self._is_version_1:
            ids, mask = self._encoder.masked(text, example.spans, add_bos=not is_chat)
        else:
            ids, mask = self._encoder.generated(text, example.spans, example.stops, is_chat=is_chat)
        return ids, mask, len(text) < len(example.text)

    def _truncate(self, tokenised: Iterable[tuple[Ids, Mask, bool]], place: str) -> list[Ids]:
        """Cut the examples of one record to the context. Stop at the first that has nothing left to train on."""
        kept, is_cut = [], False
        for ids, mask, is_partial in tokenised:
            self._check_ids(ids, place)
            is_cut = is_cut or is_partial or len(ids) > self._limit
            if not mask[1 : self._limit].any():  # the first token is never a target
                break
            kept.append((ids[: self._limit], mask[: self._limit]))
        if not kept:
            remedy = f" in the first {self._context:,}; raise --context" if is_cut else ""
            raise RecordError(f"no trained token{remedy}")
        if is_cut:
            self._notes.add("Truncated", "row", f"longer than {self._context:,} tokens; raise --context", place)
        for ids, mask in kept:
            self._preview(ids, mask)
        return [np.where(mask, ids, ~ids) for ids, mask in kept]

    def _pack(self, blocks: Iterable[Ids], place: str) -> Iterator[Ids]:
        """Yield full windows, keeping at least two tokens back so that the last window has a target."""
        is_empty = True
        for ids in filter(len, blocks):
            self._check_ids(ids, place)
            if is_empty:
                shown = ids[:PREVIEW_DOCUMENT_TOKENS]
                self._preview(shown, np.ones(len(shown), bool))
                is_empty = False
            self._pending.append(ids.astype(np.int64, copy=False))
            self._num_pending += len(ids)
            if (size := (self._num_pending - 2) // self._context * self._context) > 0:
                tokens = np.concatenate(self._pending)
                self._pending, self._num_pending = [tokens[size:]], len(tokens) - size
                yield from tokens[:size].reshape(-1, self._context)
        if is_empty:
            raise RecordError("empty text")

    def _last_windows(self) -> list[Ids]:
        tokens = np.concatenate([np.empty(0, np.int64), *self._pending])
        self._pending, self._num_pending = [], 0
        if len(tokens) > self._context:
            return [tokens[: max(2, self._context - 1)], tokens[-2:]]
        if len(tokens) == 1:
            self._notes.skip("token", "an example needs at least two", tokens[0])
        return [tokens] if len(tokens) > 1 else []

    def _check_ids(self, ids: Ids, place: str) -> None:
        if len(outside := ids[(ids < 0) | (ids >= self._vocab_size)]):
            raise UsageError(
                f"{place}: token ID {outside[0]} is outside the model's vocabulary of {self._vocab_size:,}. "
                "Use the --model that the data was tokenised for and, for a .bin file, check --token-dtype."
            )

    def _preview(self, ids: Ids, mask: Mask) -> None:
        if len(self._previews) < PREVIEW_RECORDS:
            cuts = [0, *(np.flatnonzero(np.diff(mask)) + 1), len(ids)]
            text = self._encoder.decode(ids)
            # Prefixes are decoded because some tokenizers drop the leading space of a part that is decoded alone.
            ranges = pairwise(len(self._encoder.decode(ids[:cut])) for cut in cuts)
            parts = [
                {"text": text[start:end], "trained": bool(mask[cut])}
                for cut, (start, end) in zip(cuts, ranges, strict=False)
            ]
            self._previews.append({"text": text, "parts": parts})
