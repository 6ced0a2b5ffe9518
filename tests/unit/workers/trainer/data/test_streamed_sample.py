"""The validation sample of a streamed source represents it by size, at a bounded cost, or a warning says why not."""

import gzip
import io
import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from isles.workers.trainer.data.streaming import source as source_module
from isles.workers.trainer.data.streaming.stores import FolderStore

SORTED = ["A" * 250] * 300 + ["W" * 250] * 900


def jsonl(texts):
    return "".join(json.dumps({"text": text}) + "\n" for text in texts).encode()


def stored(texts):
    """Return a gzip file without compression, which has the size that real text would have."""
    return gzip.compress(jsonl(texts), 0)


def parquet(texts, rows):
    file = io.BytesIO()
    pq.write_table(pa.table({"text": texts}), file, row_group_size=rows, compression="none", use_dictionary=False)
    return file.getvalue()


def share_of_w(data):
    tokens = np.concatenate([ids for ids, _ in data.validation])
    return (tokens == ord("W")).sum() / np.isin(tokens, (ord("A"), ord("W"))).sum()


SOURCES = {
    "two files": {"a.jsonl.gz": stored(SORTED[:300]), "w.jsonl.gz": stored(SORTED[300:])},
    "uneven files": {"w.jsonl.gz": stored(SORTED[300:]), **{f"a{n}.jsonl.gz": stored(SORTED[:30]) for n in range(10)}},
    "equal sorted files": {f"{number}.jsonl.gz": stored(SORTED[::12]) for number in range(32)},
    "lines": {"a.jsonl": jsonl(SORTED)},
    "compressed": {"a.jsonl.gz": stored(SORTED)},
    "array": {"a.json": json.dumps([{"text": text} for text in SORTED]).encode()},
    "row groups": {"a.parquet": parquet(SORTED, 30)},
    "one row group": {"a.parquet": parquet(SORTED, len(SORTED))},
    "text": {"a.txt.gz": gzip.compress("".join(f"{n}{text}\n" for n, text in enumerate(SORTED)).encode(), 0)},
    "tokens": {"a.bin": np.frombuffer("".join(SORTED).encode(), np.uint8).astype("<u2").tobytes()},
    "long documents": {"a.jsonl": jsonl(["A" * 250] * 1200 + ["W" * 6000] * 150)},
}


@pytest.mark.long
@pytest.mark.parametrize("name", SOURCES)
@pytest.mark.parametrize("is_supplied", [False, True])
def test_each_kind_has_its_share(load, write, monkeypatch, name, is_supplied):
    monkeypatch.setattr(source_module, "SAMPLE_CHARS", 4096)
    for file, content in SOURCES[name].items():
        write(f"corpus/{file}", content)
    if name == "equal sorted files":  # otherwise too large to be read whole
        monkeypatch.setattr(source_module, "SAMPLE_CHARS", 30_000)
    if is_supplied:
        data = load(write("other.jsonl", jsonl(["x"])), context=64, streaming=True, eval_data="corpus")
    else:
        data = load("corpus", context=64, streaming=True)
    assert share_of_w(data) == pytest.approx(0.75, abs=0.1)
    assert "validation" not in " ".join(text for text in data.warnings if "repeats a few rows" not in text)


@pytest.mark.parametrize("name", ["compressed", "array", "one row group", "text", "lines", "row groups"])
def test_a_large_file_that_is_sampled_only_at_its_start_is_named(load, write, monkeypatch, name):
    monkeypatch.setattr(source_module, "BLOCK_CHARS", 30_000)
    [(file, content)] = SOURCES[name].items()
    warnings = " ".join(load(write(file, content), streaming=True).warnings)
    assert (f"validation sample of {file} has only early records" in warnings) == (name not in ("lines", "row groups"))


def test_a_few_long_documents_are_not_all_held_out(load, write):
    data = load(write("a.jsonl", jsonl([letter * 40_000 for letter in "ABC"])), context=1 << 16, streaming=True)
    assert [set(ids.tolist()) & set(b"ABC") for ids, _ in data.validation] == [{ord("A")}]


def test_the_cost_does_not_grow_with_the_source(load, write, monkeypatch):
    monkeypatch.setattr(source_module, "SAMPLE_CHARS", 1024)
    read, sizes, totals = FolderStore.read, [], []
    monkeypatch.setattr(FolderStore, "read", lambda *args: sizes.append(args[3] - args[2]) or read(*args))
    for copies in (4, 40):
        load(write("a.jsonl", SOURCES["lines"]["a.jsonl"] * copies), streaming=True)
        totals.append(sum(sizes))
        sizes.clear()
    assert totals[1] < 1.2 * totals[0]


def test_files_that_cannot_be_cut_count_as_one_part_each(load, write):
    for name in "ab":
        write(f"corpus/{name}.json", SOURCES["array"]["a.json"])
    mixture = load("corpus", streaming=True).mixture
    assert mixture.sources[0].num_shards > 30
    assert mixture.filled_shards == [2]


def test_a_point_fetches_only_the_first_pages_of_a_row_group(load, write, monkeypatch):
    monkeypatch.setattr(source_module, "SAMPLE_CHARS", 4096)
    monkeypatch.setattr(source_module, "POINTS_PER_PART", 1)
    file, table = io.BytesIO(), pa.table({"text": ["A" * 250] * 2400 * 8})
    options = {"compression": "none", "use_dictionary": False, "data_page_size": 16_000, "write_batch_size": 64}
    pq.write_table(table, file, row_group_size=2400, **options)
    read, sizes = FolderStore.read, []
    monkeypatch.setattr(FolderStore, "read", lambda *args: sizes.append(args[3] - args[2]) or read(*args))
    load(write("a.parquet", file.getvalue()), streaming=True)
    assert sum(sizes) < len(file.getvalue()) / 4


def test_a_block_takes_one_turn_at_the_tokenizer(load, write):
    """With a second turn, a finished block would wait until other threads have tokenised theirs."""
    [source] = load(write("a.jsonl", jsonl(SORTED)), streaming=True).mixture.sources

    class Turns:
        depth = count = 0

        def __enter__(self):
            self.count += not self.depth
            self.depth += 1

        def __exit__(self, *_):
            self.depth -= 1

    source._converter._lock = turns = Turns()
    assert next(source.blocks(0, 0, 0)).examples
    assert turns.count == 1
