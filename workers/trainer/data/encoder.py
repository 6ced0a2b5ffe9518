"""Turn text into token IDs and loss masks, with a transformers tokenizer or as bytes."""

import copy
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, pairwise
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray
lazy from transformers import PreTrainedTokenizerFast

from isles.proto.runtime.digests import digest_of
from isles.workers.learner.private_names import encode_plus_of

PIECE_CHARS: Final = 1 << 16
"""Long documents are tokenised in pieces, because a tokenizer needs over 100 bytes of memory per character."""

_LAST_BREAKS: Final = (re.compile(r".*\w(?= \w)", re.DOTALL), re.compile(r".*\S\n(?=\S)", re.DOTALL))
"""Places where a cut does not change the tokens, in order of preference."""

_ANCHORS: Final = ("", "\n", "\ue000")
"""Texts behind which a reply is tokenised. SentencePiece would put a space before it if it stood alone. A line break
or a private-use character takes that space, and joins no token of the reply."""

Ids = NDArray[np.int64]
Mask = NDArray[np.bool_]


class Encoded(NamedTuple):
    """The tokens of a text, without BOS or EOS, and their character ranges if these were asked for."""

    ids: Ids
    offsets: Ids | None = None
    prompt: Ids | None = None
    """The tokens that the prompt of a completion has alone, if they were asked for."""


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
    own, plain = ((kind.__call__, encode_plus_of(kind)) for kind in (type(tokenizer), PreTrainedTokenizerFast))
    return own == plain


def _starts_with(ids: Ids, start: Ids | list[int]) -> bool:
    return np.array_equal(ids[: len(start)], start)


def _with_start(ids: Ids, start: list[int]) -> Ids:
    return ids if _starts_with(ids, start) else np.concatenate([start, ids])


def _finish(ids: Ids, mask: Mask, start: list[int]) -> tuple[Ids, Mask]:
    ids = _with_start(ids, start)
    return ids, np.concatenate([np.zeros(len(ids) - len(mask), bool), mask])


def _count_through(ends: Ids, place: int) -> int:
    """Count the tokens up to the last one that has a part of the character before `place`."""
    return int(max(np.searchsorted(ends, place) + 1, np.searchsorted(ends, place, "right")))


class Encoder:
    """Wraps a transformers tokenizer. With None, tokens are UTF-8 bytes and a line break serves as EOS."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = copy.deepcopy(tokenizer)  # calling a tokenizer resets its padding and truncation
        self.eos: str = getattr(tokenizer, "eos_token", None) or "\n"
        self.special_ids = special_tokens(tokenizer)
        self._special_texts = {token: text for text, token in self.special_ids.items()}
        self._bos: list[int] = []
        if tokenizer is not None and self._tokenizer("a")["input_ids"][:1] == [tokenizer.bos_token_id]:
            self._bos = [] if self._encode("a")[0] == tokenizer.bos_token_id else [tokenizer.bos_token_id]
        self._lead = self._bos
        """All that the tokenizer puts before a prompt. For some, such as XGLM's and GLM's, that is not BOS."""
        if tokenizer is not None:
            whole, own = self._tokenizer("a")["input_ids"], self._encode("a").tolist()
            self._lead = whole[: whole.index(own[0])] if own and own[0] in whole else self._bos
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
        return _with_start(ids, self._bos) if is_first else ids

    def prompt(self, text: str) -> Ids:
        """Return the tokens that a completion is trained behind. Unlike some tokenizers, add no EOS."""
        return _with_start(self._encode(text), self._lead)

    def masked(
        self, text: str, spans: list[tuple[int, int]], *, add_bos: bool, known: Encoded | None = None
    ) -> tuple[Ids, Mask]:
        """Return the tokens of a text, and which of them overlap the character ranges in `spans`."""
        if hasattr(self._tokenizer, "backend_tokenizer"):
            ids, mask, _ = self._with_offsets(text, spans, known)
        else:
            ids, mask = self._in_parts(text, spans, [""] * len(spans))
        return _finish(ids, mask, self._bos if add_bos else [])

    def generated(
        self,
        text: str,
        spans: list[tuple[int, int]],
        stops: list[str],
        *,
        is_chat: bool,
        known: Encoded | None = None,
        on_mismatch: Callable[[], None] | None = None,
    ) -> tuple[Ids, Mask]:
        """Like `masked`, for ranges that a model must generate.

        Args:
            text: A rendered chat, or a prompt and its completion. It may be cut off before the last range ends.
            spans: The generated ranges.
            stops: The token that ends each range. It gets its ID even where the tokenizer would spell it out.
            is_chat: Add no BOS, and let no token join the end of a prompt to its reply, as none can at inference.
            known: The result of `encode_batch` for the text, with offsets.
            on_mismatch: If given, each range follows the tokens that its prompt has alone. It is called where the
                tokenizer cannot spell the range behind those.
        """
        lead = [] if is_chat else self._lead if on_mismatch else self._bos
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
                for start, end in reversed(spans):
                    num_later = max(0, len(ids) - _count_through(ends, end))
                    if is_chat:
                        ids, mask = self._cut_token(text, start, ids, mask, ends)
                    if on_mismatch and start < len(text):
                        own = known.prompt if known else None
                        if not (restored := self._restore_prompt(text[:end], start, ids, mask, ends, num_later, own)):
                            on_mismatch()
                        ids, mask = restored or (ids, mask)
                return _finish(ids, mask, lead)
        return _finish(*self._in_parts(text, spans, stops, on_mismatch), lead)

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

    def _in_parts(
        self, text: str, spans: list[tuple[int, int]], stops: list[str], on_mismatch: Callable[[], None] | None = None
    ) -> tuple[Ids, Mask]:
        texts = [text[start:end] for start, end in pairwise([0, *chain(*spans), len(text)])]
        parts = [self._encode(texts[0])]
        for prompt, trained, stop, following in zip(texts[:-1:2], texts[1::2], stops, texts[2::2], strict=True):
            reply = trained.removesuffix(stop)
            ids = self._encode(reply)
            if on_mismatch and self._tokenizer is not None:
                found = self._continuation(parts[-1], reply, prompt + reply, self._encode(prompt + reply))
                if found is None:
                    on_mismatch()
                ids = ids if found is None else found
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

    def _restore_prompt(
        self, text: str, start: int, ids: Ids, mask: Mask, ends: Ids, num_later: int, own: Ids | None
    ) -> tuple[Ids, Mask] | None:
        """Put the reply `text[start:]` behind its prompt's `own` tokens, or return None if that is impossible.

        `ids` has `num_later` further tokens after the reply, and `ends` need be right only for those before it.
        """
        first, begin, inside, last = 0, 0, int(np.searchsorted(ends, start, "right")), len(ids) - num_later
        if own is None:
            # Earlier text does not change the tokens after a special token, unless that stands for unknown text.
            special = (at for at in reversed(range(1, inside)) if ids[at] in self._special_texts)
            first = next((at for at in special if self._special_texts[ids[at]] in text[ends[at - 1] : ends[at]]), 0)
            begin = ends[first - 1] if first else 0
            own = self._encode(text[begin:start])
        reply: Ids | None = ids[first + len(own) : last]
        if not _starts_with(ids[first:last], own):
            reply = self._continuation(own, text[start:], text[begin:], ids[first:last])
        if reply is None:
            return None
        kept = mask[: min(inside, first + len(own))]
        sides = np.repeat([False, True], [first + len(own) - len(kept), len(reply)])
        return np.concatenate([ids[:first], own, reply, ids[last:]]), np.concatenate([kept, sides, mask[last:]])

    def _continuation(self, prompt: Ids, reply: str, text: str, joined: Ids) -> Ids | None:
        """Return tokens of a reply that decode, behind `prompt`, to `text` or as its tokens `joined` do."""
        if _starts_with(joined, prompt):
            return joined[len(prompt) :]
        for anchor in _ANCHORS:
            before, ids = self._encode(anchor), self._encode(anchor + reply)
            if _starts_with(ids, before):
                decoded = self.decode(np.concatenate([prompt, ids[len(before) :]]))
                if decoded == text or decoded == self.decode(joined):
                    return ids[len(before) :]
        return None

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

    def _encode(self, text: str) -> Ids:
        if self._tokenizer is None:
            return np.frombuffer(text.encode(), np.uint8).astype(np.int64)
        return np.array(self._call(text)["input_ids"], np.int64)

    def _call(self, text: str, **options: bool) -> Any:
        text.encode()  # raises UnicodeEncodeError for a lone surrogate, where tokenizers raises a vague TypeError
        return self._tokenizer(text, add_special_tokens=False, split_special_tokens=False, verbose=False, **options)
