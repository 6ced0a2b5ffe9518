"""The files of other pre-training tools are read or refused by name, and their indexes are never trained on."""

import gzip
import io
import struct

import numpy as np
import pytest

from isles.proto.errors import UsageError
from isles.workers.trainer.data.formats.table import FORMATS
from isles.workers.trainer.data.text import decode_example

VOCABULARY = 50_000
IDS = np.random.default_rng(0).permutation(VOCABULARY)[:20_000]
both_ways = pytest.mark.parametrize("streaming", [False, True], ids=["prepared", "streamed"])


def raw(dtype, ids=IDS):
    return np.asarray(ids).astype(dtype).tobytes()


def npy(values):
    np.lib.format.write_array(file := io.BytesIO(), np.asarray(values))
    return file.getvalue()


def llmc(magic):
    return raw("<i4", [magic, 1, len(IDS)] + [0] * 253) + raw("<u2")


def megatron_index(code):
    return b"MMIDIDX\0\0" + struct.pack("<QBQQiqqq", 1, code, 1, 2, len(IDS), 0, 0, 1)


def chunk(items):
    offsets = 4 * (len(items) + 2) + np.cumsum([0, *map(len, items)])
    return raw("<u4", [len(items), *offsets]) + b"".join(items)


@pytest.fixture
def read(write, load):
    """Write a folder, and return all tokens that are trained or validated on, and the warnings."""

    def read(files, streaming, **settings):
        for name, content in files.items():
            write(f"d/{name}", content)
        data = load("d", context=100, vocab_size=1 << 18, streaming=streaming, **settings)
        train = list(data.train)
        if streaming:
            [source] = data.mixture.sources
            blocks = [block for shard in range(source.num_shards) for block in source.blocks(shard, 0, 1)]
            train = [decode_example(example) for block in blocks for example in block.examples]
        return set(np.concatenate([ids for ids, _ in (*train, *data.validation)]).tolist()), " ".join(data.warnings)

    return read


DOLMA_INDEX = gzip.compress(b"0,20000,doc-0,documents/0.json.gz,1\n")
READ = {
    "dolma": ({"part-0-00000.npy": raw("<u2"), "part-0-00000.csv.gz": DOLMA_INDEX}, "uint16"),
    "olmo-sft": (
        {
            "token_ids_part_0000.npy": raw("<u4"),
            "token_ids_part_0000.csv.gz": DOLMA_INDEX,
            "labels_mask_part_0000.npy": raw("?", IDS % 3),
            "dataset_statistics.json": '{"tokenizer": "a name"}',
            "dataset_statistics.txt": "20,000 tokens",
            "tokenizer/merges.txt": "a b",
            "tokenizer/vocab.json": '{"a": 0}',
        },
        "uint32",
    ),
    "megatron": (
        {
            "web_text_document.bin": raw("<i4"),
            "web_text_document.idx": megatron_index(4),
            "web_text_document_train_indexmap_10ns_64sl_1s_shuffle_idx.npy": npy(np.arange(99)),
            "cache/0a1b-GPTDataset-train-sample_index.npy": npy(np.arange(99)),
            "cache/0a1b-GPTDataset-train-description.txt": "{}",
            "notes.txt": "made on Monday",
        },
        "uint32",
    ),
    "nanogpt": ({"train.bin": raw("<u2"), "meta.pkl": b"\x80\x04", "input.txt": "text", "prepare.py": "1"}, "uint16"),
    "llm.c": ({"fineweb_train_000001.bin": llmc(20240520)}, "uint32"),
    "datatrove": (
        {
            "00000_shuffled.ds": raw("<u2"),
            "00000_shuffled.ds.index": raw("<u8", [len(IDS)]),
            "00000_shuffled.ds.loss": raw("?", IDS % 3),
            "00000_shuffled.ds.metadata": "gpt2|2\n20000\n20.0 kT",
        },
        "uint16",
    ),
    "lit-gpt": ({"a_0000000000.bin": b"LITPKDS" + struct.pack("<QBQ", 1, 4, len(IDS)) + raw("<i4")}, "uint16"),
    "tofile": ({"a.bin": raw("<i8"), "meta.json": '{"dtype": "int64"}'}, "int64"),
    "save-as-bin": ({"a.bin": npy(IDS)}, "uint16"),
}


@pytest.mark.long
@both_ways
@pytest.mark.parametrize("tool", READ)
def test_exactly_the_tokens_are_read(tool, streaming, read):
    files, token_dtype = READ[tool]
    tokens, warnings = read(files, streaming, token_dtype=token_dtype)
    assert tokens == set(IDS.tolist())
    assert all(name in warnings for name in list(files)[1:])
    assert ("not applied" in warnings) == (tool in ("olmo-sft", "datatrove"))


WARC = "WARC/1.0\r\nWARC-Type: conversion\r\nContent-Length: 5\r\n\r\nHello\r\n\r\n" * 1000
REFUSED = {
    "litdata": ({"chunk-0-0.bin": chunk([raw("<u2")] * 2), "index.json": '{"chunks": []}'}, "chunk of litdata"),
    "mds": ({"shard.00000.mds.zstd": chunk([b"text"]), "index.json": '{"shards": []}'}, "MosaicML's MDS"),
    "wet": ({"a.warc.wet.gz": gzip.compress(WARC.encode())}, "WARC web archive"),
    "renamed-warc": ({"a.txt": WARC}, "WARC web archive"),
    "tfrecord": ({"a.tfrecord": b"\5\0\0\0"}, "TFRecord"),
    "index-alone": ({"a.idx": megatron_index(8)}, "an index"),
    "renamed-index": ({"a.bin": megatron_index(8)}, "index of a Megatron"),
    "checkpoint": ({"a.bin": b"PK\3\4" + raw("<u2")}, "torch.save"),
    "padded-header": ({"a.bin": llmc(20250101)}, "header that isles does not know"),
    "magic-word": ({"a.bin": b"TOKS\1\0\0\0" + raw("<u2")}, "header that isles does not know"),
    "count": ({"a.bin": raw("<u8", [len(IDS)]) + raw("<u2")}, "header that isles does not know"),
    "mask": ({"a.npy": raw("?", IDS % 3)}, "a mask"),
    "text": ({"a.bin": "The tide turns at six.\n" * 100}, "holds text"),
    "floats": ({"a.bin": raw("<f4")}, "floating-point"),
    "big-endian": ({"a.bin": raw(">u4")}, "big-endian"),
}


@both_ways
@pytest.mark.parametrize("kind", REFUSED)
def test_other_files_are_refused_by_name(kind, streaming, read):
    files, message = REFUSED[kind]
    with pytest.raises(UsageError, match=message) as refusal:
        read(files, streaming)
    assert "--text-column" not in str(refusal.value)


TYPES = ["uint16", "uint32", "int64"]
VOCABULARIES = {"dna": IDS % 4, "bytes": IDS % 256, "gpt2": IDS, "gemma": IDS * 5}


@pytest.mark.long
@both_ways
@pytest.mark.parametrize(
    ("vocabulary", "stored"), [(name, stored) for name in VOCABULARIES for stored in TYPES[name == "gemma" :]]
)
def test_the_token_type_is_checked_against_the_data(vocabulary, stored, streaming, read):
    ids = VOCABULARIES[vocabulary]
    files = {"a.bin": raw(stored, ids)}
    for wrong in set(TYPES) - {stored}:
        with pytest.raises(UsageError, match=f"Pass --token-dtype {stored},"):
            read(files, streaming, token_dtype=wrong)
    assert read(files, streaming, token_dtype=stored) == (set(ids.tolist()), "")


def test_examples_padded_with_zeros_are_no_header(read):
    rows = np.pad(IDS[:200].reshape(-1, 10), [(0, 0), (0, 502)])
    assert read({"a.bin": raw("<u2", rows)}, False)[0] == {0, *IDS[:200].tolist()}


def test_records_beside_an_array_and_a_lone_file_named_like_metadata_are_read(write, load):
    write("d/reviews.npy", npy(np.zeros((1, 8))))
    write("d/reviews.csv", "text\nfine\n")
    write("e/metadata.json", [{"text": "fine"}])
    assert load("d").previews[0]["text"] == load("e").previews[0]["text"] == "fine\n"


@both_ways
def test_a_stored_run_reads_what_it_read_before(streaming, read):
    tokens, _ = read({"a.wet": WARC, "a.metadata": "~"}, streaming, data_version=2)
    assert tokens == set(WARC.replace("\r", "").encode() + b"~")


def test_each_row_of_the_table_has_a_reader_or_a_reason():
    assert all((row.read is None) == bool(row.refusal) for row in FORMATS)
