"""Choose the context that keeps the rows of a data set whole."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from isles.proto.errors import UsageError
from isles.workers.trainer.data.prepared import PreparedData, RowLengths
from isles.workers.trainer.data.row_counts import is_large_loss
from isles.workers.trainer.data.settings import DataSettings

CONTEXT_MAX: Final = 1 << 16
"""The highest value of `--context`."""
CUT_SHARE_MAX: Final = 0.01
"""The rows of a source that may lose their end. Memory is planned for the longest, so a few would slow all steps."""
RARE_SHARE: Final = 0.001
"""Below that limit, the context is not doubled to save a single row, or this share of them."""


class Context(NamedTuple):
    """How long examples may be."""

    tokens: int
    """The most tokens of a row."""
    window: int
    """The tokens of packed text, which gains too little from a longer context to pay for it."""
    is_fitted: bool = False
    """Whether `load_fitted` chooses the length, from `window` to `tokens`."""

    @classmethod
    def of(cls, context: int | Context) -> Context:
        """Return a context that cuts rows and packs text at one length, if it is given as a number."""
        return cls(context, context) if isinstance(context, int) else context

    @classmethod
    def default(cls, settings: DataSettings, window: int, limit: int) -> Context:
        """Return the context of a new run without `--context`, for a model that takes `limit` tokens."""
        is_fitted = bool(settings.data) and settings.data_rules.fits_context
        return cls(max(window, min(limit, CONTEXT_MAX)) if is_fitted else window, window, is_fitted)


class SkippedRowsError(UsageError):
    """All or too many rows of a split were skipped, perhaps because their prompts alone fill the context."""

    def __init__(self, message: str, row_lengths: Sequence[RowLengths] = ()) -> None:
        super().__init__(message)
        self.row_lengths = row_lengths


def load_fitted(load: Callable[[Context], PreparedData], context: Context) -> PreparedData:
    """Load data with a context. One that is fitted starts at its window, so that short rows are tokenised only once.

    Raises:
        UsageError: If too many rows exceed a fitted context.
    """
    tokens = context.window if context.is_fitted else context.tokens
    while True:
        data: PreparedData | SkippedRowsError
        try:
            data = replace(load(context._replace(tokens=tokens)), context=tokens)
        except SkippedRowsError as error:
            data = error
        sources = data.row_lengths if context.is_fitted else ()
        if (needed := max((_needed(rows, tokens, context.tokens) for rows in sources), default=tokens)) == tokens:
            break
        tokens = needed  # a row that was tokenised only in part may need still more
    for rows in sources:
        count, total = rows.count_above(limit := context.tokens), rows.count_above(-1)
        if is_large_loss(count, total) if rows.is_validation else count > CUT_SHARE_MAX * total:
            raise UsageError(
                f"{count:,} of {total:,} rows read from {rows.source} exceed {limit:,} tokens, the longest context "
                f"that isles may choose here. Shorten them, pass --context {limit} to cut off their ends, or start "
                "a run with a higher one if the model takes it."
            )
    if isinstance(data, SkippedRowsError):
        raise data
    return replace(data, summary=f"{data.summary}; context of {tokens:,} tokens") if tokens > context.window else data


def _needed(rows: RowLengths, tokens: int, limit: int) -> int:
    """Double the context until only outliers exceed it."""
    total = rows.count_above(-1)
    num_hopeless = rows.count_above(limit) if rows.is_validation else 0  # a few of these are cut in any context
    while tokens < limit:
        count, doubled = rows.count_above(tokens), min(limit, 2 * tokens)
        is_rare = count - rows.count_above(doubled) <= max(1, RARE_SHARE * total)
        if is_rare and count - num_hopeless <= CUT_SHARE_MAX * total:
            break
        tokens = doubled
    return tokens
