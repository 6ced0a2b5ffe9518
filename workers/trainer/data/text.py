"""Build language-model examples from data files: tokenise, mask, then pack or truncate.

An example is stored as int32 token IDs, with the bits inverted where a token is not trained on.
"""

import copy
import sys
from collections import Counter, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cache, cached_property, partial
from itertools import chain, pairwise
from pathlib import Path
from typing import Any, Final

import numpy as np

from isles.proto.errors import UsageError
from isles.workers.trainer.data.chats.renderer import ChatExamples, ChatRenderer, Example
from isles.workers.trainer.data.chats.template import template_of
from isles.workers.trainer.data.context import Context
from isles.workers.trainer.data.encoder import PIECE_CHARS, Encoded, Encoder, Ids, Mask
from isles.workers.trainer.data.formats.readers import reading
from isles.workers.trainer.data.formats.table import read_records
from isles.workers.trainer.data.lookahead import Position, Step, encode_ahead
from isles.workers.trainer.data.notes import TALLIED, DeferredNotes, Notes, RecordError, UnwantedError
from isles.workers.trainer.data.passages import Passages
from isles.workers.trainer.data.prepared import shared_prompt
from isles.workers.trainer.data.records.content import Details, Tokens, content_key, content_prefixes
from isles.workers.trainer.data.records.layouts import IGNORED_LABEL, Chat, Completion, Content, Document, Layouts
from isles.workers.trainer.data.row_keys import row_key
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.split_column import MarkedFiles
from isles.workers.trainer.data.storage.progress import ReadProgress
from isles.workers.trainer.data.storage.store import Continuation, Keyed
from isles.workers.trainer.data.token_checks import TokenChecks

TOKEN_TYPE: Final = np.dtype("<i4")
PREVIEW_RECORDS: Final = 20
PREVIEW_DOCUMENT_TOKENS: Final = 1 << 14
TOKEN_CHARS_MAX: Final = 32
"""Text beyond this many characters per token of context is truncated without being tokenised."""
ALSO_VALIDATED: Final = "also in the validation data"
OTHER_TOKENS: Final = "the tokenizer cannot spell it behind the prompt's own tokens"
OTHER_TOKENS_REMEDY: Final = (
    "The model may answer badly. End the prompt with a word, and begin the answer with a space."
)


def decode_example(stored: bytes) -> tuple[Ids, Ids]:
    """Return `(input_ids, labels)` of a stored example."""
    values = np.frombuffer(stored, TOKEN_TYPE).astype(np.int64)
    return np.where(values < 0, ~values, values), np.where(values < 0, IGNORED_LABEL, values)


_Tokenised = tuple[Ids, Mask, bool]
"""Tokens, their mask, and whether text far beyond the context was left out."""


def _not_unicode(error: UnicodeEncodeError, place: str) -> UsageError:
    return UsageError(f"{place}: {error.object[error.start]!a} is not a Unicode character. Fix or remove the record.")


class TextBuilder:
    """Converts files to stored examples, and keeps counts and previews.

    The arguments are those of `load_text`, and `template`: the text of the `--chat-template` file, if there is one.
    `settings` are those of one source, and `file_settings` replace them for some files. Of the `marked` files, a
    split takes only its own rows.

    Records are read, converted and rendered ahead into steps (the `_plan` methods), whose texts are tokenised in
    batches. The steps then run in order, and only they may count, pack, preview or use `_notes`.
    """

    def __init__(
        self,
        settings: DataSettings,
        tokenizer: Any,
        template: str,
        context: int | Context,
        vocab_size: int,
        truncate: bool,
        notes: Notes,
        file_settings: Mapping[Path, DataSettings] | None = None,
        marked: MarkedFiles | None = None,
    ) -> None:
        self._marked = marked or MarkedFiles()
        self._early_notes = DeferredNotes(notes)
        self._layouts_for = cache(partial(Layouts, notes=self._early_notes))
        self._settings, self._file_settings = settings, file_settings or {}
        self._layouts = self._layouts_for(settings)
        self._source_name = settings.data
        self._source_layouts: dict[str, str] = {}
        if template:
            tokenizer = copy.copy(tokenizer)
            tokenizer.chat_template = template
        self._tokenizer, self._encoder = tokenizer, Encoder(tokenizer)
        self._context, self._window, _ = Context.of(context)
        self._notes = notes
        self._checks = TokenChecks(tokenizer, vocab_size, notes)
        self._limit = self._context if truncate else sys.maxsize
        self._pending: list[Ids] = []
        self._num_pending = 0
        self._starts: list[tuple[int, int]] = []  # of the documents among the pending tokens, with their keys
        self._has_keys = settings.data_rules.splits_by_content and not settings.streaming
        self._validation_keys: set[int] = set()
        self._passages = Passages()
        self._collects_keys = False
        self._key = 0  # of the running step
        self._prefixes: Sequence[int] = ()
        self._is_all_packed = self._is_training_split = True
        self._system_prompts: set[str] = set()
        self._position = Position()
        self._has_tokens = False
        self._total_before_file = 0
        self._counts: Counter[str] = Counter()
        self._first_places: dict[str, str] = {}
        self._previews: list[dict[str, Any]] = []
        self._template, self._rules = template, settings.data_rules
        if template:  # the file is saved with the result, so it must work even if the data has no chats
            self._chats = ChatExamples(tokenizer, settings.chat_template)
        self._stops: set[str] = set()
        self._is_seen = np.zeros(max(self._encoder.special_ids.values(), default=-1) + 1, bool)

    def examples(self, files: list[Path], progress: ReadProgress) -> Iterator[bytes]:
        """Yield the examples of one split."""
        return chain.from_iterable(self.groups(files, progress))

    def groups(self, files: list[Path], progress: ReadProgress) -> Iterator[list[bytes]]:
        """Yield the examples of one split in small groups. `state` may be called between two of them."""
        with (
            closing(self._plan_files(files, progress, self._position)) as steps,
            closing(encode_ahead(steps, self._encoder)) as ready,
        ):
            for index in range(self._position.files, len(files)):
                with reading(files[index]):
                    for step, known in ready:
                        examples = self._run(step, known)
                        self._position = step.position
                        yield examples
                        if step.position.files > index:
                            break
        last = self._last_windows()
        self._total_before_file, self._is_training_split = self._total(), False
        yield last
        self._position = Position()

    def convert(
        self, records: Sequence[tuple[str, Any]], others: Sequence[Any] = (), settings: DataSettings | None = None
    ) -> Iterator[bytes]:
        """Yield the examples of (place, record) pairs, ending with the last, short window.

        `others` are further records of the source, which only count in decisions about a whole column. `settings`
        are those of the source, if it is not the first.
        """
        settings = settings or self._settings
        self._layouts, self._source_name = self._layouts_for(settings), settings.data
        self._layouts.start_file(lambda: chain(others, (record for _, record in records)), is_block=True)
        steps = (step for place, record in records for step in self._plan_record(record, place))
        with closing(encode_ahead(steps, self._encoder)) as ready:
            for step, known in ready:
                yield from self._run(step, known)
        yield from self._last_windows()

    def keys(self, records: Sequence[tuple[str, Any]], settings: DataSettings | None = None) -> list[int]:
        """Return for each (place, record) pair a key that its copies share; 0 for a token file or an unusable row."""
        layouts, keys = Layouts(settings or self._settings), [0] * len(records)
        layouts.start_file(lambda: (record for _, record in records), is_block=True)
        for index, (place, record) in enumerate(records):
            with suppress(RecordError, UsageError):
                _, content = layouts.convert(record, place)
                if isinstance(content, Document):
                    keys[index] = row_key(*content.blocks)
                elif not isinstance(record, Tokens):
                    keys[index] = content_key(content)
        return keys

    @contextmanager
    def excluding(self) -> Iterator[None]:
        """Skip, in later training data, the rows and documents that are read in this context."""
        self._has_keys = self._collects_keys = True
        yield
        self._collects_keys = False

    def exclude(self, files: list[Path]) -> None:
        """Skip the rows and documents of these files in the training split. They are read, but not tokenised."""
        with self.excluding(), ReadProgress("Reading validation data", files) as progress:
            deque(self._plan_files(files, progress, Position()), maxlen=0)

    def exclude_records(self, records: Iterable[tuple[str, Any]]) -> None:
        """Do the same for (place, record) pairs of the source that was converted last."""
        with self.excluding():
            for place, record in records:
                with suppress(UsageError):  # a copy of a malformed record is skipped anyway
                    deque(self._plan_record(record, place), maxlen=0)
        self._early_notes.take()

    def state(self) -> dict[str, Any]:
        """Return, as JSON values, what a new builder needs to continue after the last group."""
        return {
            "position": self._position,
            "pending": [token for ids in self._pending for token in ids.tolist()],
            "starts": self._starts,
            "is_all_packed": self._is_all_packed,
            "is_training_split": self._is_training_split,
            "system_prompts": sorted(self._system_prompts),
            "has_tokens": self._has_tokens,
            "total_before_file": self._total_before_file,
            "counts": self._counts,
            "first_places": self._first_places,
            "previews": self._previews,
            "template": self._template,
            "stops": sorted(self._stops),
            "seen": np.flatnonzero(self._is_seen).tolist(),
            "notes": self._notes.state(),
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Make the next call of `groups` continue from a `state`."""
        self._position = Position(*state["position"])
        self._pending, self._num_pending = [np.array(state["pending"], np.int64)], len(state["pending"])
        self._starts, self._is_all_packed = state["starts"], state["is_all_packed"]
        self._is_training_split, self._system_prompts = state["is_training_split"], set(state["system_prompts"])
        self._has_tokens, self._total_before_file = state["has_tokens"], state["total_before_file"]
        self._counts, self._first_places = Counter(state["counts"]), state["first_places"]
        self._previews, self._template, self._stops = state["previews"], state["template"], set(state["stops"])
        self._is_seen[state["seen"]] = True
        self._notes.restore(state["notes"])

    def take_previews(self) -> list[dict[str, Any]]:
        """Return the previews so far, and collect new ones from the next record on."""
        previews, self._previews = self._previews, []
        return previews

    def describe(self) -> dict[str, Any]:
        """Return the metadata of all splits, once they have been read."""
        (layout, _), *others = self._counts.most_common()
        for other, count in others:
            if len(self._source_layouts) > 1 and other in self._source_layouts.values():
                continue  # the sources of a mixture may differ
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
            "window": self._window if self._is_all_packed else 0,
            "system_prompt": shared_prompt(self._system_prompts),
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
        return ChatRenderer(self._tokenizer, self._early_notes)

    # ---------------------------------------------------------------------------------------------------- reading ahead

    def _plan_files(self, files: list[Path], progress: ReadProgress, start: Position) -> Generator[Step]:
        """Yield the steps after `start`. Earlier records of its file are read again, but not tokenised."""
        progress.skip(files[: start.files])
        marked = self._marked.of_split(is_training=self._is_training_split and not self._collects_keys)
        for index, path in enumerate(files[start.files :], start.files):
            self._layouts = self._layouts_for(self._file_settings.get(path, self._settings))
            with reading(path), progress.open(path) as file:
                records = read_records(path, file, self._layouts, self._early_notes, marked.get(path))
                for number, (place, record) in enumerate(records):
                    if (index, number) < start[:2]:
                        self._early_notes.take()
                        progress.update(file)
                        continue
                    for count, step in enumerate(self._plan_record(record, place), 1):
                        step.position = Position(index, number, count)
                        if step.size:
                            progress.update(file)
                        if step.position > start:
                            yield step
            yield Step(partial(self._end_file, path), notes=self._early_notes.take(), position=Position(index + 1))

    def _plan_record(self, record: Any, place: str) -> Iterator[Step]:
        noun = "file" if isinstance(record, Document) else "row"
        try:
            layout, content = self._layouts.convert(record, place)
            has_key = self._has_keys and not isinstance(record, Tokens)  # a token file has no rows
            key = content_key(content) if has_key and not isinstance(content, Document) else 0
            if self._is_excluded(key):
                raise UnwantedError(ALSO_VALIDATED)
            is_grouped = key and self._rules.keeps_groups_together and not self._settings.streaming
            prefixes = content_prefixes(content, joins_greeting=self._rules.divides_tasks) if is_grouped else []
            for step in self._plan_content(layout, content, noun, place):
                step.place, step.notes, step.key = place, self._early_notes.take(), step.key or key
                step.prefixes = prefixes
                yield step
        except RecordError as error:
            self._early_notes.reject(noun, error, place)
            yield Step(lambda _: (), notes=self._early_notes.take())
        except UnicodeEncodeError as error:
            raise _not_unicode(error, place) from error

    def _is_excluded(self, key: int) -> bool:
        if self._collects_keys and key:
            self._validation_keys.add(key)
            return False
        return self._is_training_split and key in self._validation_keys

    def _without_passages(self, blocks: Iterable[str], place: str) -> Iterator[str]:
        """Yield a text file without the validation files that it contains."""
        if self._collects_keys:
            yield from self._passages.add(blocks)
            return
        cuts: list[str] = []
        is_blank = True
        for block in self._passages.cut_from(blocks, partial(cuts.append, place)):
            is_blank = is_blank and not block.strip()
            yield block
        if cuts and is_blank:
            raise UnwantedError(ALSO_VALIDATED)
        for cut in cuts:
            self._early_notes.skip("passage", ALSO_VALIDATED, cut)

    def _plan_content(self, layout: str, content: Content, noun: str, place: str) -> Iterator[Step]:
        if isinstance(content, Document):
            is_searched = noun == "file" and self._is_training_split and not self._settings.streaming
            blocks = self._without_passages(content.blocks, place) if is_searched else content.blocks
            for index, (piece, is_last) in enumerate(self._encoder.pieces(blocks)):
                text = self._encoder.with_eos(piece) if is_last else piece
                key = row_key(piece) if self._has_keys else 0
                if not self._is_excluded(key):
                    yield Step(partial(self._pack_text, text, not index, place), text, size=len(text), key=key)
                elif is_last and not index:
                    raise UnwantedError(ALSO_VALIDATED)
                else:
                    self._early_notes.skip("passage", ALSO_VALIDATED, place)
        elif isinstance(content, Chat):
            yield self._plan_chat(content, layout, place)
            return
        elif isinstance(content, Completion):
            yield self._plan_completion(content, layout, place)
            return
        elif content.mask is None:
            for ids in content.blocks:
                yield Step(partial(self._pack_tokens, ids, place), size=len(ids))
        else:
            whole = (next(iter(content.blocks)), content.mask, False)
            store = partial(self._store, lambda _: self._truncate([whole], place), Details(), layout, place)
            yield Step(store, size=len(whole[0]))
            return
        yield Step(partial(self._end_document, layout, noun, place))

    def _plan_completion(self, content: Completion, layout: str, place: str) -> Step:
        if not content.completion.strip():
            raise UnwantedError("empty completion")
        text = content.prompt + self._encoder.with_eos(content.completion)
        example = Example(text, [(len(content.prompt), len(text))], [self._encoder.eos])
        if self._tokenizer is not None and not self._tokenizer.eos_token:
            self._early_notes.add("Trained no stop token in", "row", "the tokenizer has no EOS", place)

        def make(known: Encoded | None) -> list[Ids]:
            return self._truncate([self._tokenise(example, known, place, is_chat=False)], place)

        store = partial(self._store, make, content.details, layout, place)
        start = self._start(example)
        prompt = start[: len(content.prompt)] if self._rules.keeps_prompt_tokens else ""
        return Step(store, start, with_offsets=True, size=len(text), prompt=prompt)

    def _plan_chat(self, chat: Chat, layout: str, place: str) -> Step:
        """Render only the first example ahead. The others can be many, and may not be needed."""
        self._template = self._template or template_of(self._tokenizer)
        warnings: dict[tuple[str, str], None] = {}  # each is counted once, and only if the chat is used
        if not self._rules.trains_replies_as_generated:
            self._stops.add(self._version_1_chats.end_of_turn or self._encoder.eos)
            rendered: Iterator[Example] = iter([Example(*self._version_1_chats.render(chat, place))])
        else:
            rendered = self._chats.render(chat, lambda verb, reason: warnings.setdefault((verb, reason)))
        first = next(rendered)

        def make(known: Encoded | None) -> list[Ids]:
            others = (self._tokenise(example, None, place, is_chat=True) for example in rendered)
            examples = self._truncate(chain([self._tokenise(first, known, place, is_chat=True)], others), place)
            if self._rules.trains_replies_as_generated:
                self._stops.add(self._chats.end_of_turn)
            for verb, reason in warnings:
                self._notes.add(verb, "chat", reason, place)
            return examples

        size = max(len(first.text), sum(len(message["content"]) for message in chat.messages))
        details = chat.details
        if chat.messages[0]["role"] != "system" and self._rules.trains_replies_as_generated:
            default = self._chats.default_system_prompt
            details = details._replace(system_prompt=default if default in first.text else "")
        store = partial(self._store, make, details, layout, place)
        return Step(store, self._start(first), with_offsets=True, size=size)

    def _start(self, example: Example) -> str:
        """Return the part of an example's text that is tokenised."""
        return example.text[: PIECE_CHARS + self._limit * TOKEN_CHARS_MAX]

    # -------------------------------------------------------------------------------------------------- steps, in order

    def _run(self, step: Step, known: Encoded | None) -> list[bytes]:
        for note, arguments in step.notes:
            note(*arguments)
        self._key, self._prefixes = step.key, step.prefixes
        try:
            return list(step.run(known))
        except UnicodeEncodeError as error:
            raise _not_unicode(error, step.place) from error

    def _store(
        self,
        make: Callable[[Encoded | None], list[Ids]],
        details: Details,
        layout: str,
        place: str,
        known: Encoded | None,
    ) -> list[bytes]:
        """Return the examples of a record that is not packed."""
        try:
            first, *others = map(self._stored, make(known))
        except RecordError as error:
            self._notes.reject("row", error, place)
            return []
        self._is_all_packed = False
        self._count(layout, place, details.system_prompt)
        for name in details.empty_fields:
            self._notes.add("Kept", "row", f"empty {name}", place, "Fill in or remove such rows, unless that is meant.")
        for name in details.empty_options:
            self._notes.add(TALLIED, "row", f"empty {name}", place)
        return [Keyed(first, [(0, self._key)], self._prefixes) if self._key else first, *map(Continuation, others)]

    def _end_document(self, layout: str, noun: str, place: str, _: object) -> list[bytes]:
        if self._has_tokens:
            self._count(layout, place)
        else:
            self._notes.skip(noun, "empty text", place)
        self._has_tokens = False
        return []

    def _end_file(self, path: Path, _: object) -> list[bytes]:
        if self._total() == self._total_before_file:
            self._notes.skip("file", "no records", path)
        self._total_before_file = self._total()
        return []

    def _total(self) -> int:
        return self._counts.total() + self._notes.totals.total()

    def _count(self, layout: str, place: str, system_prompt: str = "") -> None:
        if self._is_training_split and len(self._system_prompts) < 2:
            self._system_prompts.add(system_prompt)
        self._counts[layout] += 1
        self._notes.rows.num_kept += 1
        self._source_layouts.setdefault(self._source_name, layout)
        self._first_places.setdefault(layout, place)

    def _tokenise(self, example: Example, known: Encoded | None, place: str, *, is_chat: bool) -> _Tokenised:
        text = self._start(example)
        self._stops.update(example.stops)
        if not self._rules.trains_replies_as_generated:
            ids, mask = self._encoder.masked(text, example.spans, add_bos=not is_chat, known=known)
        else:
            warn = partial(self._notes.add, "Kept", "answer", OTHER_TOKENS, place, OTHER_TOKENS_REMEDY)
            on_mismatch = warn if self._rules.keeps_prompt_tokens else None
            ids, mask = self._encoder.generated(
                text, example.spans, example.stops, is_chat=is_chat, known=known, on_mismatch=on_mismatch
            )
        self._checks.note_lost_text(text.removesuffix(self._encoder.eos), ids, place)
        return ids, mask, len(text) < len(example.text)

    def _truncate(self, tokenised: Iterable[_Tokenised], place: str) -> list[Ids]:
        """Cut the examples of one record to the context. Stop at the first that has nothing left to train on."""
        kept, length = [], 0
        for ids, mask, is_partial in tokenised:
            self._checks.check_range(ids, place)
            length = max(length, len(ids), self._limit + 1 if is_partial else 0)
            if not mask[1 : self._limit].any():  # the first token is never a target
                break
            kept.append((ids[: self._limit], mask[: self._limit]))
        is_cut = length > self._limit
        self._notes.rows.lengths[length if is_cut else 0] += 1
        if not kept:
            if is_cut:
                raise RecordError(f"no trained token in the first {self._context:,}; raise --context")
            raise UnwantedError("no trained token")
        if is_cut:
            self._notes.add("Truncated", "row", f"longer than {self._context:,} tokens; raise --context", place)
        for ids, mask in kept:
            self._preview(ids, mask)
        return [np.where(mask, ids, ~ids) for ids, mask in kept]

    def _pack_text(self, text: str, is_first: bool, place: str, known: Encoded | None) -> list[bytes]:
        ids = self._encoder.piece(text, is_first=is_first, known=known)
        self._checks.note_lost_text(text.removesuffix(self._encoder.eos), ids, place)
        return self._pack_tokens(ids, place, None)

    def _pack_tokens(self, ids: Ids, place: str, _: object) -> list[bytes]:
        """Return full windows, keeping at least two tokens back so that the last window has a target."""
        if not len(ids):
            return []
        self._checks.check_range(ids, place)
        if self._key or not self._has_tokens:
            self._starts.append((self._num_pending, self._key))
        if not self._has_tokens:
            shown = ids[:PREVIEW_DOCUMENT_TOKENS]
            self._preview(shown, np.ones(len(shown), bool))
            self._has_tokens = True
        self._pending.append(ids.astype(np.int64, copy=False))
        self._num_pending += len(ids)
        if (size := (self._num_pending - 2) // self._window * self._window) <= 0:
            return []
        tokens = np.concatenate(self._pending)
        self._pending, self._num_pending = [tokens[size:]], len(tokens) - size
        return self._windows(tokens[:size].reshape(-1, self._window))

    def _last_windows(self) -> list[bytes]:
        tokens = np.concatenate([np.empty(0, np.int64), *self._pending])
        self._pending, self._num_pending = [], 0
        if len(tokens) > self._window:
            return self._windows([tokens[: max(2, self._window - 1)], tokens[-2:]])
        if len(tokens) == 1:
            self._notes.skip("token", "an example needs at least two", tokens[0])
            self._starts = []
        return self._windows([tokens] if len(tokens) > 1 else [])

    def _windows(self, rows: Iterable[Ids]) -> list[bytes]:
        """Store the first pending tokens, each row with the documents that begin in it."""
        windows: list[bytes] = []
        for row in rows:
            starts = [(start * TOKEN_TYPE.itemsize, key) for start, key in self._starts if start < len(row)]
            windows.append(Keyed(self._stored(row), starts))
            self._starts = [(start - len(row), key) for start, key in self._starts[len(starts) :]]
        return windows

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
