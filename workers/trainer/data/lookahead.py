"""Tokenise the texts of upcoming records in batches on all cores, and hand the results back in order.

A fast tokenizer releases the GIL, so threads suffice: no process is started, and none can be left behind.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final, NamedTuple

from isles.proto.runtime.cores import available_cores
from isles.workers.trainer.data.encoder import Encoded, Encoder
from isles.workers.trainer.data.notes import Deferred

BATCH_CHARS: Final = 1 << 16
"""Characters per batch. A tokenizer needs over 100 bytes of memory for each."""
STEP_CHARS: Final = 128
"""Added to a batch's size for each step and each warning, which bounds their number."""
BATCHES_PER_CORE: Final = 2
"""Batches that are read ahead: one that is being tokenised, and one that waits."""


class Position(NamedTuple):
    """How far a split has been prepared: whole files, whole records of the next file, and steps of the next record."""

    files: int = 0
    records: int = 0
    steps: int = 0


START: Final = Position()


@dataclass(slots=True)
class Step:
    """A part of the work on one record, which must be done in order.

    Attributes:
        run: Takes the tokens of `text`, or None if it must tokenise the text itself, and returns stored examples.
        text: Text that may be tokenised in advance.
        with_offsets: Whether `run` needs the character ranges of the tokens.
        size: Characters or tokens that the step keeps in memory.
        place: The record's file and line.
        notes: Warnings from reading the record, to be given before `run`.
        position: The position after this step.
        key: The `row_key` of the record, or of this piece of a document; 0 if it has none.
        prefixes: The record's `prefix_keys`.
        prompt: The start of `text`, if `run` also needs the tokens that it has alone.
    """

    run: Callable[[Encoded | None], Iterable[bytes]]
    text: str = ""
    with_offsets: bool = False
    size: int = 0
    place: str = ""
    notes: Deferred = ()
    position: Position = START
    key: int = 0
    prefixes: Sequence[int] = ()
    prompt: str = ""


_Ready = tuple[Step, Encoded | None]


def encode_ahead(steps: Iterable[Step], encoder: Encoder) -> Generator[_Ready]:
    """Yield each step with its tokens. An error of `steps` is raised after the steps before it."""
    if not encoder.can_batch:
        yield from ((step, None) for step in steps)
        return
    num_threads, errors = available_cores(), list[Exception]()
    pending: deque[Future[list[_Ready]]] = deque()
    pool = ThreadPoolExecutor(num_threads, thread_name_prefix="tokenise")
    try:
        for batch in _batches(steps, errors.append):
            pending.append(pool.submit(_encode, batch, encoder))
            if len(pending) > BATCHES_PER_CORE * num_threads:
                yield from pending.popleft().result()
        while pending:
            yield from pending.popleft().result()
    finally:
        pool.shutdown(cancel_futures=True)
    if errors:
        raise errors.pop()


def _batches(steps: Iterable[Step], on_error: Callable[[Exception], None]) -> Iterator[list[Step]]:
    batch, size = [], 0
    try:
        for step in steps:
            batch.append(step)
            size += step.size + STEP_CHARS * (1 + len(step.notes))
            if size >= BATCH_CHARS:
                yield batch
                batch, size = [], 0
    except Exception as error:  # noqa: BLE001 - raised later
        on_error(error)
    yield batch


def _encode(batch: list[Step], encoder: Encoder) -> list[_Ready]:
    found: dict[int, Encoded] = {}
    try:
        for with_offsets in (False, True):
            chosen = [at for at, step in enumerate(batch) if step.text and step.with_offsets == with_offsets]
            encoded = encoder.encode_batch([batch[at].text for at in chosen], with_offsets=with_offsets)
            found.update(zip(chosen, encoded, strict=True))
        chosen = [at for at in found if batch[at].prompt]
        for at, prompt in zip(chosen, encoder.encode_batch([batch[at].prompt for at in chosen]), strict=True):
            found[at] = found[at]._replace(prompt=prompt.ids)
    except Exception:  # noqa: BLE001 - each step now tokenises its own text, and raises the error with its record
        found.clear()
    return [(step, found.get(at)) for at, step in enumerate(batch)]
