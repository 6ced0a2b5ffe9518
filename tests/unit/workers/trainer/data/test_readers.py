"""Reading records from data files."""

import bz2
import gzip
import json
import lzma
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import zstandard

from isles.proto.errors import UsageError
from isles.workers.trainer.data.formats import readers

TEXTS = ["café, s'il vous plaît", 'two\n"lines"', "007"]
EXPECTED = "\n".join([*TEXTS, ""])
RECORDS = [{"text": text} for text in TEXTS]
JSONL = "".join(json.dumps(record, ensure_ascii=False) + "\n" for record in RECORDS)
TABLE = 'id@text\n1@"café, s\'il vous plaît"\n2@"two\n""lines"""\n3@007\n'
CSV = TABLE.replace("@", ",")
FORMS = {
    "plain.txt": EXPECTED,
    "windows.txt": EXPECTED.replace("\n", "\r\n").encode("utf-16"),
    "no-bom.txt": EXPECTED.encode("utf-16-be"),
    "clean.csv": CSV,
    "excel.csv": TABLE.replace("@", ";").replace("\n", "\r\n").encode("utf-8-sig"),
    "tabs.TSV": TABLE.replace("@", "\t").encode("utf-16"),
    "spaces.csv": TABLE.replace("@", ", "),
    "title.csv": "Export of May,\n\n" + CSV.replace("text", "Text ") + ",\n\n",
    "joined.csv": CSV.replace("3,", "id,text\n3,"),
    "blank.jsonl": "\ufeff" + JSONL.replace("\n", "\r\n\r\n"),
    "lines.json": JSONL,
    "misnamed.txt": JSONL,
    "array.json": json.dumps(RECORDS, indent=2),
    "strings.json": json.dumps(TEXTS),
    "wrapped.json": json.dumps({"version": 1, "data": RECORDS}),
    "a.csv.gz": gzip.compress(CSV.encode("utf-16")),
    "a.jsonl.zst": zstandard.compress(JSONL[:9].encode()) + zstandard.compress(JSONL[9:].encode()),
    "a.jsonl.bz2": bz2.compress(JSONL.encode()),
    "a.txt.xz": lzma.compress(EXPECTED.encode()),
}
ENCODINGS = "windows.txt=utf-16\nno-bom.txt=utf-16-be\ntabs.TSV=utf-16\na.csv.gz=utf-16"
BROKEN = {
    "cut.jsonl": ('{"text": "a"}\n\n{"text": "b"\n{"text": "c"}\n', ", line 3: invalid JSON"),
    "comma.json": ('[\n{"text": "a"}\n{"text": "b"}]', ", line 3: invalid JSON"),
    "open.json": ('[{"text": "a"},\n', ", line 2: invalid JSON"),
    "deep.json": ("[" * 100_000, ", line 1: invalid JSON"),
    "number.jsonl": ('{"text": "a"}\n7\n', ", line 2: expected a JSON object"),
    "key.jsonl": ('{"text": "a"}\n{"txet": "b"}', ", line 2: .*'txet'.*--text-column"),
    "surrogate.jsonl": ('{"text": "\\ud83d"}', ", line 1: .*not a Unicode character"),
    "cells.csv": (CSV + "4,a,b\n", ", line 6: expected 2 cells but found 3"),
    "quote.csv": (CSV + '4,"a\n5,b\n', ", line 6: invalid CSV"),
    "twice.csv": ("text,Text\na,b\n", ", line 1: the header repeats"),
    "value.csv": ("body,kind\nhello,text\nbye,mail\n", ", line 2: .*'body', 'kind'"),
    "latin.txt": (b"a\ncaf\xe9\n", ", line 2: byte 0xe9 is not UTF-8"),
    "cut.txt.gz": (gzip.compress(b"some text")[:-9], ": "),
    "cut.txt.zst": (zstandard.compress(b"some text")[:-2], ": .*ended before the end"),
    "bad.parquet": ("not a table", ": "),
    "odd.bin": (b"\1\0\2\0\3", ": "),
    "empty.jsonl": ("", " has no usable train examples"),
    "header.csv": ("text\n", " has no usable train examples"),
}


@pytest.mark.parametrize("block_size", [5, readers.BLOCK_SIZE])
@pytest.mark.parametrize("name", FORMS)
def test_every_form_gives_the_same_examples(name, block_size, write, load, monkeypatch):
    monkeypatch.setattr(readers, "BLOCK_SIZE", block_size)
    data = load(write(name, FORMS[name]), encoding=ENCODINGS)
    assert data.train[0][0].tolist() == list(EXPECTED.encode())
    assert data.digest == load(write("reference.jsonl", RECORDS)).digest


@pytest.mark.parametrize("name", BROKEN)
def test_broken_input_is_named(name, write, load):
    content, message = BROKEN[name]
    with pytest.raises(UsageError, match=name + message):
        load(write(name, content))


def test_parquet_plain_and_compressed(write, load):
    pq.write_table(pa.Table.from_pylist(RECORDS), "a.parquet")
    for name in ("a.parquet", write("a.parquet.gz", gzip.compress(Path("a.parquet").read_bytes()))):
        assert load(name).train[0][0].tolist() == list(EXPECTED.encode())


@pytest.mark.parametrize(("name", "start"), [("a.jsonl", b'\n{"text": "'), ("a.csv", b"text\n")])
def test_an_oversized_record_is_refused_before_its_end(name, start, write, load, monkeypatch):
    monkeypatch.setattr(readers, "RECORD_CHARS_MAX", 200_000)
    with pytest.raises(UsageError, match=r"line 2: .*limit of 200,000 characters"):
        load(write(name, start + b"x" * 1_000_000 + b"\xff"))


def test_token_files(write, load):
    ids = np.arange(300, 340)
    np.lib.format.open_memmap("a.npy", "w+", np.int64, (4, 10))[:] = ids.reshape(4, 10)
    write("a.bin", ids.astype("<u2").tobytes())
    write("llmc.bin", np.array([20240520, 1, 40] + [0] * 253, "<i4").tobytes() + ids.astype("<u2").tobytes())
    write("a.jsonl", [{"input_ids": ids.tolist()}])
    for name in ("a.npy", "a.bin", "llmc.bin", "a.jsonl"):
        assert load(name, vocab_size=340).train[0][0].tolist() == ids.tolist()
        with pytest.raises(UsageError, match="token ID 339 is outside"):
            load(name, vocab_size=339)
    with pytest.raises(UsageError, match="--token-dtype uint32"):
        load(write("wide.bin", ids.astype("<u4").tobytes()), vocab_size=340)
    assert load("wide.bin", vocab_size=340, token_dtype="uint32").train[0][0].tolist() == ids.tolist()


def test_an_object_array_is_refused(load):
    with open("a.npy", "wb") as file:
        np.lib.format.write_array_header_1_0(file, {"descr": "|O", "fortran_order": False, "shape": (2,)})
    with pytest.raises(UsageError, match="not an integer array"):
        load("a.npy")
