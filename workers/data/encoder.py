"""Turn text into token IDs and loss masks, with a transformers tokenizer or as bytes."""

from __future__ import annotations

import copy
import re
from collections.abc import Iterable, Iterator
from itertools import chain, pairwise
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from isles.proto.digests import digest_of

PIECE_CHARS: Final = 1 << 16
"""Long documents are tokenised in pieces, because a tokenizer needs over 100 bytes of memory per character."""

_LAST_BREAKS: Final = (re.compile(r".*\w(?= \w)", re.DOTALL), re.compile(r".*\S\n(?=\S)", re.DOTALL))
"""Places where a cut does not change the tokens, in order of preference."""

Ids = NDArray[np.int64]
Mask = NDArray[np.bool_]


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


class Encoder:
    """Wraps a transformers tokenizer. With None, tokens are UTF-8 bytes and a line break serves as EOS."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = copy.deepcopy(tokenizer)  # calling a tokenizer resets its padding and truncation
        self.eos: str = getattr(tokenizer, "eos_token", None) or "\n"
        self.special_ids = special_tokens(tokenizer)
        self._bos: list[int] = []
        if tokenizer is not None and self._tokenizer("a")["input_ids"][:1] == [tokenizer.bos_token_id]:
            self._bos = [] if self._encode("a")[0] == tokenizer.bos_token_id else [tokenizer.bos_token_id]

    def with_eos(self, text: str) -> str:
        """Return the text with EOS at its end, unless it is there already."""
        if text.rstrip().endswith(self.eos):
            return text.rstrip()
        return text if text.endswith(self.eos) else text + self.eos

    def document(self, blocks: Iterable[str]) -> Iterator[Ids]:
        """Yield the tokens of a document, with EOS, and with BOS if the tokenizer adds one. Blank text yields none."""
        for index, piece in enumerate(self._pieces(blocks)):
            yield self._encode(piece) if index else self._with_bos(self._encode(piece))

    def masked(self, text: str, spans: list[tuple[int, int]], *, add_bos: bool) -> tuple[Ids, Mask]:
        """Return the tokens of a text, and which of them overlap the character ranges in `spans`."""
        if hasattr(self._tokenizer, "backend_tokenizer"):
            ids, mask, _ = self._with_offsets(text, spans)
        else:
            ids, mask = self._in_parts(text, spans, [""] * len(spans))
        return self._finish(ids, mask, add_bos)

    def generated(
        self, text: str, spans: list[tuple[int, int]], stops: list[str], *, is_chat: bool
    ) -> tuple[Ids, Mask]:
        """Like `masked`, for ranges that a model must generate.

        Args:
            text: A rendered chat, or a prompt and its completion. It may be cut off before the last range ends.
            spans: The generated ranges.
            stops: The token that ends each range. It gets its ID even where the tokenizer would spell it out.
            is_chat: Add no BOS, and let no token join the end of a prompt to its reply, as none can at inference.
        """
        stops = [
            stop if end <= len(text) and stop in self.special_ids else ""
            for (_, end), stop in zip(spans, stops, strict=True)
        ]
        if hasattr(self._tokenizer, "backend_tokenizer"):
            ids, mask, ends = self._with_offsets(text, spans)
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

    def _with_offsets(self, text: str, spans: list[tuple[int, int]]) -> tuple[Ids, Mask, Ids]:
        """Return the tokens, their mask and the offsets at which they end."""
        encoded = self._call(text, return_offsets_mapping=True)
        ids = np.array(encoded["input_ids"], np.int64)
        starts, ends = np.array(encoded["offset_mapping"]).reshape(-1, 2).T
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

    def _pieces(self, blocks: Iterable[str]) -> Iterator[str]:
        pending, is_long = "", False
        for block in blocks:
            pending += block
            while len(pending) > 2 * PIECE_CHARS:
                breaks = (pattern.match(pending, 0, PIECE_CHARS) for pattern in _LAST_BREAKS)
                cut = next((match.end() for match in breaks if match), PIECE_CHARS)
                yield pending[:cut]
                pending, is_long = pending[cut:], True
        if is_long or pending.strip():
            yield self.with_eos(pending)

    def _with_bos(self, ids: Ids) -> Ids:
        return np.concatenate([self._bos, ids]) if self._bos and ids[:1].tolist() != self._bos else ids

    def _encode(self, text: str) -> Ids:
        if self._tokenizer is None:
            return np.frombuffer(text.encode(), np.uint8).astype(np.int64)
        return np.array(self._call(text)["input_ids"], np.int64)

    def _call(self, text: str, **options: bool) -> Any:
        text.encode()  # raises UnicodeEncodeError for a lone surrogate, where tokenizers raises a vague TypeError
        return self._tokenizer(text, add_special_tokens=False, split_special_tokens=False, verbose=False, **options)
