"""Checks that the tokens of an example pass in every task."""

import unicodedata
from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from isles.proto.errors import UsageError
from isles.workers.trainer.data.encoder import Ids, special_tokens
from isles.workers.trainer.data.notes import Notes

LOST_SHARE: Final = 1 / 3
"""Share of a text's UTF-8 bytes from which their loss is reported. A known prefix may be longer than what follows it.

Tokens cannot be counted instead: SentencePiece turns a whole sentence of unknown characters into one.
"""


class TokenChecks:
    """Compares tokens with the model's vocabulary and with their text. Without a tokenizer, they are bytes."""

    def __init__(self, tokenizer: Any, vocab_size: int, notes: Notes) -> None:
        self._tokenizer, self._vocab_size, self._notes = tokenizer, vocab_size, notes
        self._special = {token: text for text, token in special_tokens(tokenizer).items()}
        unknown = getattr(tokenizer, "unk_token_id", None)
        self._unknown = None if unknown == getattr(tokenizer, "eos_token_id", None) else unknown  # as in GPT-2

    def check_range(self, ids: Ids, place: str) -> None:
        """Raise UsageError for a token that the model has no embedding for."""
        if not len(outside := ids[(ids < 0) | (ids >= self._vocab_size)]):
            return
        if (token := int(outside[0])) in self._special:
            raise UsageError(
                f"{place}: the tokenizer has the added token {self._special[token]!r} (ID {token}), but the model has "
                f"embeddings for only {self._vocab_size:,} tokens. Save the model again after "
                "model.resize_token_embeddings(len(tokenizer)) or, from scratch, raise its vocab_size."
            )
        raise UsageError(
            f"{place}: token ID {token} is outside the model's vocabulary of {self._vocab_size:,}. "
            "Use the --model that the data was tokenised for and, for a token file, check --token-dtype."
        )

    def has_unknown(self, ids: Ids | Sequence[int]) -> bool:
        return self._unknown is not None and self._unknown in ids

    def note_lost_text(self, text: str, ids: Ids | Sequence[int], place: str) -> None:
        """Warn if much of `text` has become the unknown token in `ids`, which are its tokens before truncation."""
        if not self.has_unknown(ids):
            return
        text = text.replace(self._tokenizer.unk_token, "")  # WikiText spells it out
        tokens = np.asarray(ids).tolist()
        added = {token for token in self._special.keys() & tokens if self._special[token] not in text}
        kept = self._tokenizer.decode([token for token in tokens if token not in added])
        if _size(kept) < (1 - LOST_SHARE) * _size(text):
            reason = "the tokenizer turns a third or more into its unknown token"
            remedy = "The model cannot read that part. Use a model for the language of the data."
            self._notes.add("Kept", "text", reason, place, remedy)


def _size(text: str) -> int:
    return len(unicodedata.normalize("NFC", "".join(text.split())).encode())
