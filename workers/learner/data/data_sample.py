"""Describe a map-style data set by a few of its rows, and refuse a learner whose rows are not the run's."""

import math
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import pairwise
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import DataLoader, Subset

from isles.proto.run.record import FINGERPRINT_CHARACTERS_MAX, FINGERPRINTS_MAX
from isles.workers.learner.comm.fingerprints import short_digest
from isles.workers.learner.data.loaders import dataset_size
from isles.workers.learner.devices.random_state import generators_restored
from isles.workers.learner.loader_signals import prefer_fork
from isles.workers.learner.tensors.samples import sample

NUM_ROWS: Final = 32
"""Enough to show another split or order, even by binary labels alone. Runs store the digests, so this is fixed."""
ITEMS_MAX: Final = 4096
"""Items read of one sequence. A row of audio has millions."""
SKETCH: Final = "rows of "
"""Before the key of a field of sequences, for a byte per row that small edits of the row seldom change."""
NO_SKETCH: Final = "--"
SAME_ROWS_MIN: Final = 0.25
"""Share of equal bytes from which two sketches are of the same rows. Masking 15 % of the tokens leaves over a third."""
LONGEST: Final = "longest of "
"""Before the key of a field of tokens, for the length of its longest row and the number of such rows."""
EDIT_TOKENS_MAX: Final = 8
"""Tokens that another date in a template may add."""
FLOATS: Final = "floats of "
"""Before the key of a field of floats or pixels, for a weighted mean of each row, in bfloat16."""
SPREAD_MAX: Final = 0.5
"""How far those may differ, over their spread. Unrelated rows give 1.4, and another image decoder almost 0."""
REREADINGS: Final = 32
"""An augmentation that these all miss is too rare to have changed both readings of a sample alike."""


def sample_data(loader: DataLoader[Any]) -> dict[str, str]:
    """Return the length, and a digest of each field that two readings agree on, unlike an augmented one."""
    first, second = _read(loader, 2)
    found = {"length": str(dataset_size(loader))}
    if isinstance(loader.dataset, Subset):  # which shows another split even if the rows hold only floats
        found["split"] = short_digest([int(loader.dataset.indices[index]) for index in _indices(loader)])
    stable = sorted(key for key in first if first[key] == second.get(key))
    fields = [key for key in stable if not key.startswith((SKETCH, LONGEST, FLOATS))]
    extras = [[key] for key in stable if key.startswith((LONGEST, FLOATS))]
    for names in [*([key, SKETCH + key] for key in fields), *extras]:
        entries = {name: first[name] for name in names if name in first}
        if len(found | entries) <= FINGERPRINTS_MAX:
            found |= entries
    return found


def compare_samples(first: Mapping[str, str], own: Mapping[str, str], loader: DataLoader[Any]) -> tuple[bool, str]:
    """Return whether the loader has other rows than the run's `first` sample, and a text unless the two are equal."""
    parts = [key for key, value in own.items() if _differs(key, first.get(key, value), value)]
    if parts and "length" not in parts:
        for reading in _read(loader, REREADINGS):
            parts = [key for key in parts if reading.get(key, own[key]) == own[key]]
    if not parts:
        return False, ""
    text = f"This worker's training data differs from that of the run's first worker in: {', '.join(parts)}. "
    if "length" in parts or any(_is_cut_elsewhere(first, own, LONGEST + key) for key in parts):
        return True, f"{text}Give every worker the same files, filters, max_length and packing, and seed any split."
    if "split" not in parts and any(_is_edited(first, own, SKETCH + key) for key in parts):
        return False, (
            f"{text}The rows are the same, but edited. Unless that is a template's date or random augmentation, "
            "compare the template and the loss mask."
        )
    return True, (
        f"{text}Workers could train on each other's validation rows. Give every worker the same rows and labels, and "
        "pass a seed to any split or shuffle. If each worker has data of its own, pass private_data=True."
    )


def _differs(key: str, first: str, own: str) -> bool:
    if first == own or not key.startswith(FLOATS):
        return first != own and not key.startswith((SKETCH, LONGEST))
    expected, found = (torch.frombuffer(bytearray.fromhex(one), dtype=torch.bfloat16).double() for one in (first, own))
    allowed = SPREAD_MAX * (expected - expected.mean()).norm() + 2**-6 * expected.norm()  # and two roundings
    return len(found) == len(expected) and bool((found - expected).norm() > allowed)


def _is_cut_elsewhere(first: Mapping[str, str], own: Mapping[str, str], key: str) -> bool:
    """Return whether several rows of one sample end at a length that the other sample exceeds."""
    if key not in first or key not in own:
        return False
    (shorter, num_rows), (longer, _) = sorted(tuple(map(int, one[key].split())) for one in (first, own))
    return num_rows > 1 and longer > shorter + EDIT_TOKENS_MAX


def _is_edited(first: Mapping[str, str], own: Mapping[str, str], key: str) -> bool:
    """Return whether a field of sequences may hold the same rows. Runs before 0.13.0 have no sketch to tell by."""
    if key not in own or key not in first:
        return key in own
    rows = [(own[key][at : at + 2], first[key][at : at + 2]) for at in range(0, len(own[key]), 2)]
    are_equal = [one == other for one, other in rows if one != NO_SKETCH]
    return bool(are_equal) and sum(are_equal) >= SAME_ROWS_MIN * len(are_equal)


def _indices(loader: DataLoader[Any]) -> list[int]:
    return sorted({number * dataset_size(loader) // NUM_ROWS for number in range(NUM_ROWS)})


def _read(loader: DataLoader[Any], num_readings: int) -> list[dict[str, str]]:
    reader = DataLoader(
        loader.dataset,
        batch_sampler=[_indices(loader)] * num_readings,
        collate_fn=_digest_fields,
        num_workers=min(1, loader.num_workers),  # a file that the data set opened here would be shared by its workers
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
        timeout=loader.timeout,
    )
    with generators_restored(), suppress(Exception):  # a script may pass over rows that it cannot read
        return list(prefer_fork(reader))
    return [{}] * num_readings


def _digest_fields(rows: Any) -> dict[str, str]:
    columns = defaultdict(list)
    for row in rows if isinstance(rows, list) else [rows]:  # `__getitems__` may return a whole batch
        is_record = isinstance(row, tuple) or (isinstance(row, list) and not all(isinstance(one, int) for one in row))
        for name, value in row.items() if isinstance(row, Mapping) else enumerate(row if is_record else [row]):
            columns[f"field {name}"[:FINGERPRINT_CHARACTERS_MAX]].append(value)
    found = (item for name, values in columns.items() for item in _digest_field(name, values))
    return {key: value for key, value in found if len(key) <= FINGERPRINT_CHARACTERS_MAX}


def _digest_field(name: str, values: list[Any]) -> Iterator[tuple[str, str]]:
    portable = list(map(_portable, values))
    if portable.count(None) < len(portable):
        yield name, short_digest(portable)
        if any(isinstance(value, list | str) for value in portable):
            yield SKETCH + name, _sketch(portable)
        if all(isinstance(value, list) for value in portable):
            lengths = [math.prod(value.shape) if hasattr(value, "shape") else len(value) for value in values]
            yield LONGEST + name, f"{max(lengths)} {lengths.count(max(lengths))}"
    else:
        with suppress(Exception):  # an object that is no array of numbers may raise anything
            means = torch.stack(list(map(_weighted_mean, values))).bfloat16()
            yield FLOATS + name, means.view(torch.uint8).numpy().tobytes().hex()


def _weighted_mean(value: Any) -> torch.Tensor:
    """Unequal weights tell apart one-hot rows, and rows that were each normalised."""
    values = sample(value if torch.is_tensor(value) else torch.tensor(value, device="cpu"), ITEMS_MAX).cpu().float()
    return (values.nan_to_num(0, 0, 0) * torch.linspace(0, 2, len(values) + 1, device="cpu")[1:]).mean().nan_to_num()


def _sketch(rows: list[Any]) -> str:
    """Return a byte of each row's MinHash, over the pairs of tokens or words that no other row has, unlike a date."""
    pairs = [{zlib.crc32(repr(pair).encode()) for pair in pairwise(_words(row))} for row in rows]
    counts = Counter(pair for row in pairs for pair in row)
    lowest = (min((pair for pair in row if counts[pair] == 1), default=None) for row in pairs)
    return "".join(NO_SKETCH if one is None else f"{one % 256:02x}" for one in lowest)[: 2 * NUM_ROWS]


def _words(value: Any) -> list[Any]:
    if isinstance(value, list):
        return [word for part in value for word in _words(part)][:ITEMS_MAX]
    return list(value.split()[:ITEMS_MAX]) if isinstance(value, str) else [value]


def _portable(value: Any) -> Any:
    """Return a value's integers and text. Floats, pixels and possible paths vary by machine, and become None."""
    if isinstance(value, torch.Tensor | np.ndarray | np.generic):
        if getattr(value, "layout", torch.strided) != torch.strided or sum(length > 1 for length in value.shape) > 1:
            return None
        value = (value.reshape(-1)[:ITEMS_MAX] if value.ndim else value).tolist()
    if isinstance(value, Mapping):
        value = [value[key] for key in sorted(value, key=str)]
    if isinstance(value, list | tuple):
        return [part for part in map(_portable, value[:ITEMS_MAX]) if part is not None] or None
    if isinstance(value, str):
        return None if "/" in value and "\n" not in value else value
    return int(value) if isinstance(value, int) else None
