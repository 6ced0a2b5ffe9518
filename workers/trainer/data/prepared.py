"""The result of loading training data."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol


class ExampleSet(Protocol):
    """A map-style dataset, such as `Examples`."""

    @property
    def longest_bytes(self) -> int:
        """The stored size of the largest example."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int) -> Any: ...

    def __iter__(self) -> Iterator[Any]: ...


class Mixture(Protocol):
    """The sources of a training set."""

    def batches(
        self, batch_size: int, collate: Callable[[Sequence[Any]], Any], seed: int, shards: Mapping[int, int]
    ) -> Any:
        """Return a `Batches` stream. `collate` builds a batch from examples."""


class RowLengths(NamedTuple):
    """The rows of one source, without its packed text."""

    source: str
    counts: Sequence[tuple[int, int]]
    """Each length in tokens before any cut, with its number of rows. Rows that fit the context have the length 0."""
    is_validation: bool = False
    """Whether these are only its supplied validation rows."""

    def count_above(self, tokens: int) -> int:
        return sum(count for length, count in self.counts if length > tokens)


@dataclass(frozen=True)
class PreparedData:
    """Training and validation examples, and a description of how they were made.

    Attributes:
        train: At least one example. A text item is `(input_ids, labels)`: int64 arrays of equal length, with labels
            unshifted and -100 where not trained. An image item is `(RGB image, class index)`.
        validation: At least one example of the same kind.
        num_tokens: Total length of the training examples, or the number of training images.
        digest: Content digest of both splits. It does not depend on paths, encodings or modification times.
        layout: Layout of the records; the most frequent one if they differ.
        labels: Class names by index. Empty for text.
        warnings: What was skipped, truncated or changed. Show these to the user.
        summary: One line that describes the data.
        pinned: Settings that reproduce the sources on the Hub. Empty for local data.
        counts: Numbers of records that were used, skipped and truncated, and of skipped files.
        previews: The first records, each with its `text` and its trained and untrained `parts`.
        stop_token_ids: The tokens that end the trained replies, tool calls and completions. Generation must stop at
            them. Empty for documents, bytes and images.
        special_token_ids: The tokenizer's added and special tokens that occur in the examples, as input or target.
        chat_template: The template to save with the result, so that inference renders what was trained. Empty if the
            data has no chats and the settings name no template file.
        mixture: Draws the training batches if the data is streamed or has several sources of text. If it is streamed,
            `train`, `num_tokens` and the counts describe only a sample.
        longest: The tokens of the longest labelled text.
        validation_classes: For a classifier, the index in `labels` of each validation example.
        validation_keys: The key of each validation example, if the sample is chosen by content.
        used_labels: The labels that have examples, in either split. A table may declare others.
        system_prompt: The system prompt that all training examples have, from the data or the chat template. Empty if
            they have none, or several.
        row_lengths: Those of each source, or of each of its splits.
        context: The tokens at which rows were cut, if `load_fitted` loaded them.
    """

    train: ExampleSet
    validation: ExampleSet
    num_tokens: int
    digest: str
    layout: str
    labels: tuple[str, ...]
    warnings: tuple[str, ...]
    summary: str
    pinned: dict[str, str]
    counts: dict[str, int]
    previews: list[dict[str, Any]]
    stop_token_ids: tuple[int, ...] = ()
    special_token_ids: tuple[int, ...] = ()
    chat_template: str = ""
    mixture: Mixture | None = None
    longest: int = 0
    validation_classes: Any = None
    used_labels: tuple[str, ...] = ()
    system_prompt: str = ""
    validation_keys: Any = None
    row_lengths: Sequence[RowLengths] = ()
    context: int = 0


def shared_prompt(prompts: Iterable[str]) -> str:
    """Return the system prompt if all are the same, and else an empty text."""
    distinct = set(prompts)
    return distinct.pop() if len(distinct) == 1 and any(map(str.strip, distinct)) else ""
