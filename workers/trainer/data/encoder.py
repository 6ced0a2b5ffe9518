"""Turn text into token IDs and loss masks, with a transformers tokenizer or as bytes."""

from __future__ import annotations

import copy
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, pairwise
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from isles.proto.digests import digest_of
from isles.workers.learner.private_names import encode_plus_of

PIECE_CHARS: Final = 1 << 16
"""Long documents are tokenised in pieces, because a tokenizer needs over 100 bytes of memory per character."""

_LAST_BREAKS: Final = (re.compile(r".*\w(?= \w)", re.DOTALL), re.compile(r".*\S\n(?=\S)", re.DOTALL))
"""Places where a cut does not change the tokens, in order of preference."""

Ids = NDArray[np.int64]
Mask = NDArray[np.bool_]


class Encoded(NamedTuple):
    """The tokens of a text, without BOS or EOS, and their character ranges if these were asked for."""

    ids: Ids
    offsets: Ids | None = None


def tokenizer_fingerprint(tokenizer: Any) -> str:
    """Return a key that changes with the vocabulary, the tokenisation rules and the chat template."""
    if tokenizer is None:
        return "bytes"
    if hasattr(tokenizer, "backend_tokenizer"):
        # The padding and truncation of the most recent call are serialised first, and do not matter here.
        rules = tokenizer.backend_tokenizer.to_str().partition('"added_tokens"')[2]
    else:
        rules = (sorted(tokenizer.get_vocab().items()), tokenizer.init_kwargs)
    parts = (type(tokenizer).__name__, rules, tokenizer.special_tokens_map, tokenizer.chat_template)
    return digest_of(ascii(parts).encode())


def special_tokens(tokenizer: Any) -> dict[str, int]:
    """Return the IDs of a tokenizer's added and special tokens, by their text."""
    if tokenizer is None:
        return {}
    return {
        **tokenizer.get_added_vocab(),
        **dict(zip(tokenizer.all_special_tokens, tokenizer.all_special_ids, strict=True)),
    }


def _offset_array(ranges: list[tuple[int, int]]) -> Ids:
    return np.fromiter(chain.from_iterable(ranges), np.int64, 2 * len(ranges)).reshape(-1, 2)


def _is_plain_backend(tokenizer: Any) -> bool:
    """Return whether calling a tokenizer only calls its Rust backend. Some subclasses add rules of their own."""
    if not hasattr(tokenizer, "backend_tokenizer") or hasattr(tokenizer, "_switch_to_input_mode"):
        return False
    from transformers import PreTrainedTokenizerFast

    own, plain = ((kind.__call__, encode_plus_of(kind)) for kind in (type(tokenizer), PreTrainedTokenizerFast))
    return own == plain


class Encoder:
    """Wraps a transformers tokenizer. With None, tokens are UTF-8 bytes and a line break serves as EOS."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = copy.deepcopy(tokenizer)  # calling a tokenizer resets its padding and truncation
        self.eos: str = getattr(tokenizer, "eos_token", None) or "\n"
        self.special_ids = special_tokens(tokenizer)
        self._bos: list[int] = []
        if tokenizer is not None and self._tokenizer("a")["input_ids"][:1] == [tokenizer.bos_token_id]:
            self._bos = [] if self._encode("a")[0] == tokenizer.bos_token_id else [tokenizer.bos_token_id]
        self.can_batch = _is_plain_backend(tokenizer)
        """Whether `encode_batch` is available."""
        if self.can_batch:
            self._call("a")  # sets the backend's options, which cannot change while threads use it

    def encode_batch(self, texts: Sequence[str], *, with_offsets: bool = False) -> list[Encoded]:
        """Tokenise valid Unicode texts without holding the GIL. Needs `can_batch`; threads may call it together."""
        backend = self._tokenizer.backend_tokenizer
        encode = backend.encode_batch if with_offsets else backend.encode_batch_fast
        return [
            Encoded(np.array(one.ids, np.int64), _offset_array(one.offsets) if with_offsets else None)
            for one in (encode(texts, add_special_tokens=False) if texts else ())
        ]

    def with_eos(self, text: str) -> str:
        """Return the text with EOS at its end, unless it is there already."""
        if text.rstrip().endswith(self.eos):
            return text.rstrip()
        return text if text.endswith(self.eos) else text + self.eos

    def piece(self, text: str, *, is_first: bool, known: Encoded | None = None) -> Ids:
        """Return the tokens of one of a document's `pieces`; the first has BOS if the tokenizer adds one.

        `known`, here and in other methods, is the result of `encode_batch` for the text, if there is one.
        """
        ids = self._encode(text) if known is None else known.ids
        return self._with_bos(ids) if is_first else ids

    def masked(
        self, text: str, spans: list[tuple[int, int]], *, add_bos: bool, known: Encoded | None = None
    ) -> tuple[Ids, Mask]:
        """Return the tokens of a text, and which of them overlap the character ranges in `spans`."""
        if hasattr(self._tokenizer, "backend_tokenizer"):
            ids, mask, _ = self._with_offsets(text, spans, known)
        else:
            ids, mask = self._in_parts(text, spans, [""] * len(spans))
        return self._finish(ids, mask, add_bos)

    def generated(
        self, text: str, spans: list[tuple[int, int]], stops: list[str], *, is_chat: bool, known: Encoded | None = None
    ) -> tuple[Ids, Mask]:
        """Like `masked`, for ranges that a model must generate.

        Args:
            text: A rendered chat, or a prompt and its completion. It may be cut off before the last range ends.
            spans: The generated ranges.
            stops: The token that ends each range. It gets its ID even where the tokenizer would spell it out.
            is_chat: Add no BOS, and let no token join the end of a prompt to its reply, as none can at inference.
            known: The result of `encode_batch` for the text, with offsets.
        """
        stops = [
            stop if end <= len(text) and stop in self.special_ids else ""
            for (_, end), stop in zip(spans, stops, strict=True)
        ]
        if hasattr(self._tokenizer, "backend_tokenizer"):
            ids, mask, ends = self._with_offsets(text, spans, known)
            lasts = np.searchsorted(ends, [end for _, end in spans])
            if all(
                ids[last : last + 1].tolist() == [self.special_ids[stop]]
                for last, stop in zip(lasts, stops, strict=True)
                if stop
            ):
                for start, _ in reversed(spans) if is_chat else ():
                    ids, mask = self._cut_token(text, start, ids, mask, ends)
                return self._finish(ids, mask, not is_chat)
        return self._finish(*self._in_parts(text, spans, stops), not is_chat)

    def decode(self, ids: Ids) -> str:
        """Return the text of tokens, special tokens included."""
        if self._tokenizer is not None:
            return str(self._tokenizer.decode(ids.tolist(), clean_up_tokenization_spaces=False))
        if (ids > 255).any():  # a token file that is shown without its model
            return "".join(f"{token} " for token in ids)
        return bytes(ids.tolist()).decode(errors="replace")

    def _with_offsets(self, text: str, spans: list[tuple[int, int]], known: Encoded | None) -> tuple[Ids, Mask, Ids]:
        """Return the tokens, their mask and the offsets at which they end."""
        if known is None or known.offsets is None:
            encoded = self._call(text, return_offsets_mapping=True)
            ids, offsets = np.array(encoded["input_ids"], np.int64), _offset_array(encoded["offset_mapping"])
        else:
            ids, offsets = known.ids, known.offsets
        starts, ends = offsets.T
        mask = np.zeros(len(ids), bool)
        for start, end in spans:
            mask |= (ends > start) & ((starts < end) | (ends == end))  # a space can have an empty offset range
        return ids, mask, ends

    def _in_parts(self, text: str, spans: list[tuple[int, int]], stops: list[str]) -> tuple[Ids, Mask]:
        texts = [text[start:end] for start, end in pairwise([0, *chain(*spans), len(text)])]
        parts = [self._encode(texts[0])]
        for trained, stop, following in zip(texts[1::2], stops, texts[2::2], strict=True):
            ids = self._encode(trained.removesuffix(stop))
            parts += [np.append(ids, self.special_ids[stop]) if stop else ids, self._encode(following)]
        return np.concatenate(parts), np.repeat(np.arange(len(parts)) % 2 == 1, [len(part) for part in parts])

    def _cut_token(self, text: str, place: int, ids: Ids, mask: Mask, ends: Ids) -> tuple[Ids, Mask]:
        """Replace a token that spans a place by the tokens of its two sides, if these spell the same."""
        index = int(np.searchsorted(ends, place, "right"))
        if not 0 < index < len(ends) or ends[index - 1] == place:
            return ids, mask
        left, right = self._encode(text[ends[index - 1] : place]), self._encode(text[place : ends[index]])
        whole, *parts = self._tokenizer.convert_ids_to_tokens([int(ids[index]), *left.tolist(), *right.tolist()])
        if whole != "".join(parts):  # the tokenizer adds a space before a text, for example
            return ids, mask
        sides = np.repeat([False, True], [len(left), len(right)])
        return (
            np.concatenate([ids[:index], left, right, ids[index + 1 :]]),
            np.concatenate([mask[:index], sides, mask[index + 1 :]]),
        )

    def _finish(self, ids: Ids, mask: Mask, add_bos: bool) -> tuple[Ids, Mask]:
        if add_bos:
            ids = self._with_bos(ids)
        return ids, np.concatenate([np.zeros(len(ids) - len(mask), bool), mask])

    def pieces(self, blocks: Iterable[str]) -> Iterator[tuple[str, bool]]:
        """Cut a document into texts that are tokenised separately, and mark the last. Blank text yields none."""
        pending, is_long = "", False
        for block in blocks:
            pending += block
            while len(pending) > 2 * PIECE_CHARS:
                breaks = (pattern.match(pending, 0, PIECE_CHARS) for pattern in _LAST_BREAKS)
                cut = next((match.end() for match in breaks if match), PIECE_CHARS)
                yield pending[:cut], False
                pending, is_long = pending[cut:], True
        if is_long or pending.strip():
            yield pending, True

    def _with_bos(self, ids: Ids) -> Ids:
        return np.concatenate([self._bos, ids]) if self._bos and ids[:1].tolist() != self._bos else ids

    def _encode(self, text: str) -> Ids:
        if self._tokenizer is None:
            return np.frombuffer(text.encode(), np.uint8).astype(np.int64)
        return np.array(self._call(text)["input_ids"], np.int64)

    def _call(self, text: str, **options: bool) -> Any:
        text.encode()  # raises UnicodeEncodeError for a lone surrogate, where tokenizers raises a vague TypeError
        return self._tokenizer(text, add_special_tokens=False, split_special_tokens=False, verbose=False, **options)
