"""Streamed sources: every record is read once per pass, from any cursor, and only what is needed is fetched."""

import gzip
import io
import json
import os
import re
import shutil
import threading
from collections import Counter
from itertools import chain
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import zstandard

from isles.proto.errors import UnreachableError, UsageError
from isles.workers.trainer.data import sources
from isles.workers.trainer.data.streaming import parts, records, retry
from isles.workers.trainer.data.streaming import source as source_module
from isles.workers.trainer.data.streaming.stores import File, WebStore
from isles.workers.trainer.data.text import decode_example
from support.data_server import COMMIT, DATASET, DataServer

pytestmark = pytest.mark.long

COUNT = 1500
SECRET = "X-Amz-Signature=5ecre7"


def documents(count=COUNT, first=0):
    return [f"<{number}> é{'x' * (number % 90)}" for number in range(first, first + count)]


def jsonl(texts, end="\n"):
    return "".join(json.dumps({"text": text}, ensure_ascii=False) + end for text in texts).encode()


def parquet(texts, rows):
    pq.write_table(pa.table({"text": texts}), file := io.BytesIO(), row_group_size=rows, compression="none")
    return file.getvalue()


def npy(values):
    np.lib.format.write_array_header_1_0(file := io.BytesIO(), np.lib.format.header_data_from_array_1_0(values))
    return file.getvalue() + values.tobytes()


@pytest.fixture
def stream(load):
    """Open streamed data whose windows are larger than its blocks, so that no document is cut."""
    return lambda data, context=1 << 20, **settings: load(data, context=context, streaming=True, **settings)


@pytest.fixture
def server(tmp_path, monkeypatch):
    (tmp_path / "served").mkdir()
    monkeypatch.setattr(retry, "FIRST_DELAY_SECONDS", 0.001)
    with DataServer(tmp_path / "served", page_size=3) as server:
        yield server


def blocks_of(data, number=0, seed=1):
    [source] = data.mixture.sources
    shards = range(source.num_shards)
    return [block for shard in shards for block in source.blocks(shard, number * source.pass_length, seed)]


def trained(data, **options):
    return [decode_example(example)[0] for block in blocks_of(data, **options) for example in block.examples]


def numbers(examples):
    return [int(found) for ids in examples for found in re.findall(rb"<(\d+)>", bytes(ids.tolist()))]


def assert_read_once(data, count=COUNT):
    train, validation = numbers(trained(data)), numbers(ids for ids, _ in data.validation)
    assert validation
    assert sorted(train + validation) == list(range(count))


FILES = {
    "a.jsonl": jsonl(documents()),
    "windows.jsonl": b"\xef\xbb\xbf" + jsonl(documents(), "\r\n\r\n").rstrip(),
    "wide.jsonl": jsonl(documents()).decode().encode("utf-16"),
    "lines.json": jsonl(documents()),
    "array.json": json.dumps([{"text": text} for text in documents()]).encode(),
    "object.json": json.dumps({"data": [{"text": text} for text in documents()]}).encode(),
    "pretty.jsonl": "\n".join(json.dumps({"text": text}, indent=1) for text in documents()).encode(),
    "rows.json": b"[\n" + jsonl(documents(), ",\n")[:-2] + b"\n]\n",
    "arrays.jsonl": b"[" + jsonl(documents(), "]\n[")[:-1],
    "a.jsonl.gz": gzip.compress(jsonl(documents())),
    "a.json.zst": zstandard.compress(jsonl(documents())),
    "misnamed.jsonl": gzip.compress(jsonl(documents()), compresslevel=0),
    "a.txt": "\r\n".join(documents()).encode(),
    "a.txt.gz": gzip.compress("\n".join(documents()).encode()),
    "groups.parquet": parquet(documents(), 100),
    "one-group.parquet": parquet(documents(), COUNT),
}


@pytest.mark.parametrize("name", FILES)
def test_each_document_is_either_trained_once_or_held_out(stream, write, monkeypatch, name):
    monkeypatch.setattr(source_module, "BLOCK_CHARS", 9000)
    assert_read_once(stream(write(name, FILES[name]), encoding="wide.*=utf-16"))


@pytest.mark.parametrize("name", ["a.jsonl", "a.txt", "groups.parquet"])
def test_one_large_file_has_many_shards(stream, write, name):
    assert stream(write(name, FILES[name])).mixture.sources[0].num_shards >= 5


@pytest.mark.parametrize("name", ["array.json", "wide.jsonl", "one-group.parquet", "groups.parquet", "a.jsonl"])
def test_a_large_file_that_only_one_learner_can_read_gets_a_warning(stream, write, monkeypatch, name):
    monkeypatch.setattr("isles.workers.trainer.data.streaming.dataset.PART_BYTES_MAX", 50_000)
    is_warned = "Only one worker" in " ".join(stream(write(name, FILES[name]), encoding="wide.*=utf-16").warnings)
    assert is_warned == (name not in ("groups.parquet", "a.jsonl"))


def test_small_files_share_parts(stream, write):
    for number, text in enumerate(documents(300)):
        write(f"corpus/{number % 7}/{number}.txt", text)
    data = stream("corpus")
    assert data.mixture.sources[0].num_shards == 5
    assert_read_once(data, 300)


def test_the_parts_of_a_huge_listing_cover_it_without_being_stored():
    files = [File(f"{number}.jsonl", 10**9 + number, "") for number in range(2000)]
    found = parts.Parts(files)
    assert len(found) == 2000 * 477
    spans = [found[index][0] for index in range(477, 2 * 477)]
    assert {span.file for span in spans} == {files[1]}
    assert [span.start for span in spans] + [files[1].size] == [0] + [span.end for span in spans]


@pytest.mark.parametrize(
    "content",
    [
        ("a.npy", npy(np.arange(40_000, dtype=">i4").reshape(-1, 8))),
        ("a.bin", np.arange(40_000, dtype="<u2").tobytes()),
        ("a.bin.gz", gzip.compress(np.arange(40_000, dtype="<u2").tobytes())),
        ("llmc.bin", np.array([20240801, 7, 40_000, *[0] * 253, *range(40_000)], "<u4").tobytes()),
    ],
    ids=lambda content: content[0],
)
def test_each_token_of_a_token_file_is_read_once(stream, write, content):
    data = stream(write(*content), context=64, vocab_size=40_000)
    assert sorted(np.concatenate([*trained(data), *(ids for ids, _ in data.validation)])) == list(range(40_000))


def test_a_document_without_line_breaks_is_read_in_bounded_blocks(stream, write, monkeypatch):
    monkeypatch.setattr(source_module, "BLOCK_CHARS", 5000)
    data = stream(write("a.txt", "y" * 100_000), context=64)
    assert max(len(block.examples) for block in blocks_of(data)) <= 5100 / 64
    assert sum((ids == ord("y")).sum() for ids in chain(trained(data), (ids for ids, _ in data.validation))) == 100_000


@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz", "one-group.parquet", "a.txt.gz"])
def test_any_cursor_resumes_with_the_same_blocks(stream, write, monkeypatch, name):
    monkeypatch.setattr(source_module, "BLOCK_CHARS", 16_000)
    monkeypatch.setattr("isles.workers.trainer.data.streaming.dataset.SHARDS_MAX", 1)
    [source] = stream(write(name, FILES[name]), context=64).mixture.sources
    whole = [block[:3] for block in source.blocks(0, source.pass_length, 1)]
    assert len(whole) > 4
    assert whole[-1][1] == 2 * source.pass_length
    for index, (first, _, examples) in list(enumerate(whole))[1::3]:
        assert [block[:3] for block in source.blocks(0, first + len(examples) // 2, 1)] == whole[index:]


def test_the_order_is_shuffled_by_seed_and_pass(stream, write):
    data = stream(write("a.jsonl", FILES["a.jsonl"]))
    orders = [numbers(trained(data, **options)) for options in ({}, {"seed": 2}, {"number": 1})]
    assert len({tuple(order) for order in orders}) == 3
    assert len({tuple(sorted(order)) for order in orders}) == 1
    assert 0.4 < np.mean(np.diff(orders[0]) > 0) < 0.6


@pytest.mark.parametrize(
    ("version", "first", "digest"),
    [(2, [920, 803, 774, 989], "f34a19c062b41504"), (3, [547, 640, 719, 574], "7796342e6d96c7d9")],
)
def test_stored_cursors_keep_their_meaning(stream, write, version, first, digest):
    data = stream(write("a.jsonl", FILES["a.jsonl"]), data_version=version)
    block = blocks_of(data, number=2)[3]
    found = numbers([decode_example(block.examples[0])[0]])[:4]
    assert (block.first, block.end, found, data.digest[:16]) == (2 << 36, 3 << 36, first, digest)


@pytest.mark.parametrize("settings", [{}, {"eval_data": "corpus/b.jsonl"}])
def test_supplied_validation_data_is_not_trained_on(stream, write, settings):
    write("corpus/train.jsonl", jsonl(documents()))
    write("corpus/b.jsonl" if settings else "corpus/validation.jsonl", jsonl(documents(50, COUNT)))
    data = stream("corpus/*.jsonl" if not settings else "corpus", **settings)
    assert sorted(numbers(trained(data))) == list(range(COUNT))
    assert sorted(numbers(ids for ids, _ in data.validation)) == list(range(COUNT, COUNT + 50))


@pytest.mark.parametrize("streaming", [True, False])
@pytest.mark.parametrize("other", ["corpus/sub", "link.jsonl", "corpus/validation.jsonl"])
def test_sources_that_share_a_file_need_separate_validation_data(load, write, streaming, other):
    for name in ("corpus/train.jsonl", "corpus/sub/b.jsonl", "corpus/validation.jsonl", "own.jsonl"):
        write(name, jsonl(documents(50, 100 * len(name))))
    Path("link.jsonl").symlink_to("corpus/train.jsonl")
    with pytest.raises(UsageError, match=f"--data corpus and --data {other} share the file"):
        load(f"corpus\n{other}", streaming=streaming)
    assert len(load(f"corpus\n{other}", streaming=streaming, eval_data="own.jsonl").mixture.labels) == 2


def test_web_files_are_told_apart_by_their_address(stream, write, server):
    for name, first in (("a/0.jsonl", 180), ("a/1.jsonl", 270), ("b/0.jsonl", 360)):
        os.utime(write(f"served/{name}", jsonl(documents(90, first))), (1, 1))
    url = f"{server.endpoint}/files"
    assert stream(f"{url}/a/0.jsonl\n{url}/b/0.jsonl").counts["num_files"] == 2
    server.signature = SECRET
    with pytest.raises(UsageError, match="share the file") as caught:
        stream(f"{url}/a/{{0..1}}.jsonl?{SECRET}\n{url}/a/1.jsonl?{SECRET}")
    assert "5ecre7" not in str(caught.value)


@pytest.mark.parametrize(("num_classes", "first"), [(5, 0), (2, 300)])
def test_the_sample_tells_sorted_classes_from_labels_of_bad_answers(stream, write, num_classes, first):
    rows = [
        {"question": "?", "answer": text, "label": at * num_classes // 600} for at, text in enumerate(documents(600))
    ]
    data = stream(write("a.jsonl", rows), data_version=10 if num_classes == 2 else 11)  # a new run asks which it is
    assert sorted(numbers([*trained(data), *(ids for ids, _ in data.validation)])) == list(range(first, 600))


def test_malformed_records_stop_a_start_but_only_warn_during_training(stream, write):
    lines = jsonl(documents()).splitlines(keepends=True)
    with pytest.raises(UsageError, match=r"a\.jsonl, line 2: invalid JSON"):
        stream(write("a.jsonl", b"".join([lines[0], b"{oops\n", *lines[1:]])))
    data = stream(write("a.jsonl", b"".join([*lines[:-5], b'{oops\n{"other": 1}\n{"text": "\\ud800"}\n', *lines[-5:]])))
    warnings = " ".join(text for block in blocks_of(data) for text in block.warnings)
    assert all(part in warnings for part in ("invalid JSON", "cannot tell what to train on", "not a Unicode"))
    assert_read_once(data)


def warnings_of(data):
    return [text for block in blocks_of(data) for text in block.warnings]


CHATS = [[{"role": "user", "content": "?"}, {"role": "assistant", "content": text}] for text in documents(300, COUNT)]
LINES = {
    "objects": jsonl(documents(300, COUNT)),
    "long": jsonl(["y" * 9000, *documents(300, COUNT)]),
    "chats": "".join(json.dumps(chat) + "\n" for chat in CHATS).encode(),
    "strings": "".join(json.dumps(text) + "\n" for text in documents(300, COUNT)).encode(),
}


@pytest.mark.parametrize(
    ("name", "kind", "position"),
    [
        *(("b.jsonl", kind, 0) for kind in LINES),
        ("b.jsonl", "chats", 5),
        ("b.json.gz", "long", 5),
        ("b.json", "long", 5),
        ("b.txt", "objects", 5),
    ],
)
def test_a_malformed_line_loses_no_other_record(stream, write, monkeypatch, name, kind, position):
    monkeypatch.setattr(source_module, "SAMPLE_PARTS", 1)
    lines = LINES[kind].splitlines(keepends=True)
    content = b"".join([*lines[:position], b'{"text": "cut\n', *lines[position:]])
    write("corpus/a.jsonl", FILES["a.jsonl"])
    write(f"corpus/{name}", gzip.compress(content) if name.endswith(".gz") else content)
    data = stream("corpus")
    assert sum(f"{name}, line {position + 1}: invalid JSON" in text for text in warnings_of(data)) == 1
    assert_read_once(data, COUNT + 300)


def test_each_file_that_ends_early_is_reported_once(stream, write, monkeypatch):
    monkeypatch.setattr(source_module, "SAMPLE_PARTS", 1)
    monkeypatch.setattr(source_module, "WARNINGS_MAX", 0)
    write("corpus/a.jsonl", FILES["a.jsonl"])
    for number in range(7):
        write(f"corpus/b{number}.json", '[{"text": "one"}, oops, {"text": "two"}]')
    data = stream("corpus")
    assert re.findall(r"Skipped the rest of b(\d)\.json", " ".join(warnings_of(data))) == list("0123456")
    assert not warnings_of(data)


@pytest.mark.parametrize("name", ["export", "export.txt"])
@pytest.mark.parametrize("like", ["a.jsonl", "rows.json", "pretty.jsonl", "object.json"])
@pytest.mark.in_ci("a.jsonl-export", "rows.json-export.txt", "pretty.jsonl-export", "object.json-export.txt")
def test_json_is_recognised_without_its_extension(stream, write, name, like):
    data = stream(write(name, FILES[like]))
    assert_read_once(data)
    assert not any(b'"text"' in bytes(ids.tolist()) for ids in trained(data))


def test_a_text_file_stays_text_where_a_part_looks_like_json(stream, write):
    data = stream(write("a.txt", b"Some examples:\n" + jsonl(documents(), "\nand\n")))
    assert_read_once(data)
    assert not warnings_of(data)


def test_a_truncated_file_is_read_up_to_the_damage_and_reported(stream, write):
    data = stream(write("a.jsonl.gz", FILES["a.jsonl.gz"][:-500]))
    assert "Cannot read a.jsonl.gz" in blocks_of(data)[-1].warnings[0]
    assert len(numbers(trained(data))) > COUNT / 2


def test_the_digest_is_equal_for_copies_and_differs_after_a_change(stream, write):
    write("corpus/a.jsonl", FILES["a.jsonl"])
    write("corpus/b.jsonl", jsonl(documents(first=COUNT)))
    shutil.copytree("corpus", "copy", copy_function=shutil.copy)
    digests = [stream("corpus").digest]
    assert stream("copy").digest == digests[0]
    write("copy/a.jsonl", FILES["a.jsonl"].replace(b"<1499>", b"<9999>"))
    digests.append(stream("copy").digest)
    write("copy/c.jsonl", jsonl(["more"]))
    assert len({*digests, stream("copy").digest}) == 3


@pytest.mark.parametrize("name", ["a.jsonl", "groups.parquet", "a.txt.gz"])
@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize("change", [lambda path: os.utime(path, (1, 1)), os.remove])
def test_a_file_that_changes_during_a_run_is_an_error(stream, write, server, name, is_local, change):
    path = write(f"served/{name}", FILES[name])
    data = stream(path if is_local else f"{server.endpoint}/files/{name}")
    change(path)
    with pytest.raises(UsageError, match="was changed or removed after the run listed it"):
        blocks_of(data)


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_a_shard_fetches_little_more_than_its_own_bytes(stream, write, server, monkeypatch, suffix):
    monkeypatch.setattr(parts, "PARTS_WANTED", 40)
    texts = [text * 20 for text in documents(4000)]
    size = Path(write(f"served/a.{suffix}", jsonl(texts) if suffix == "jsonl" else parquet(texts, 50))).stat().st_size
    monkeypatch.setattr(source_module, "SAMPLE_CHARS", 4096)
    monkeypatch.setattr(source_module, "SAMPLE_PARTS", 1)
    [source] = stream(f"{server.endpoint}/files/a.{suffix}").mixture.sources
    assert server.num_bytes < size / 10
    server.sent.clear()
    assert sum(len(block.examples) for block in source.blocks(7, 0, 1))
    assert 0 < server.num_bytes < 1.6 * size / 40


def with_embeddings(columns, width=100):
    count = len(next(iter(columns.values())))
    vectors = np.random.default_rng(0).random(count * width, np.float32)
    return pa.table({"id": range(count), "vector": pa.FixedSizeListArray.from_arrays(vectors, width), **columns})


@pytest.mark.parametrize("version", [2, 3])
def test_a_large_unused_column_is_named_and_not_fetched(stream, write, server, monkeypatch, version):
    monkeypatch.setattr(records, "PART_BYTES_MAX", 100_000)
    table = with_embeddings({"text": documents(), "html": [text * 5 for text in documents()]})
    pq.write_table(table, "served/a.parquet", row_group_size=300, compression="none")
    data = stream(f"{server.endpoint}/files/a.parquet", data_version=version)
    assert all(f"'{name}'" in " ".join(data.warnings) for name in ("vector", "html"))
    server.sent.clear()
    assert_read_once(data)
    share = server.num_bytes / Path("served/a.parquet").stat().st_size
    assert len(numbers(ids for ids, _ in data.validation)) < 0.05 * COUNT
    assert share < 0.1 if version == 3 else share > 0.9  # their size decides the blocks of a stored run


@pytest.mark.parametrize(
    ("columns", "settings"),
    [
        ({"instruction": "ask", "input": "detail", "output": "reply", "system": "rules"}, {}),
        ({"Prompt": "ask", "Chosen": "good", "Rejected": "bad"}, {}),
        ({"q": "ask", "a": "reply", "other": "unused"}, {"prompt_column": "q", "completion_column": "a"}),
        ({"dialogue": [{"role": "user", "content": "ask"}, {"role": "assistant", "content": "reply"}]}, {}),
        ({"input_ids": [1, 2, 3, 4], "labels": [-100, 2, 3, 4], "loss_mask": [1, 1, 0, 1]}, {}),
    ],
)
def test_the_columns_that_are_left_out_change_no_example(stream, load, monkeypatch, columns, settings):
    monkeypatch.setattr("isles.workers.trainer.data.streaming.columns.LARGE_SHARE", 0)
    pq.write_table(with_embeddings({name: [value] * 40 for name, value in columns.items()}, 4), "a.parquet")
    streamed, whole = stream("a.parquet", 256, **settings), load("a.parquet", context=256, **settings)
    np.testing.assert_array_equal(streamed.validation[0], whole.train[0])


def test_a_large_row_group_is_fetched_in_pieces(stream, write, server, monkeypatch):
    monkeypatch.setattr(records, "ROW_GROUP_BYTES_MAX", 1000)
    monkeypatch.setattr(records, "COLUMN_BUFFER_BYTES", 20_000)
    table = pa.table({"text": [text + "y" * 500 for text in documents()]})
    pq.write_table(
        table, "served/a.parquet", compression="none", use_dictionary=False, data_page_size=10_000, write_batch_size=8
    )
    assert_read_once(stream(f"{server.endpoint}/files/a.parquet"))
    assert max(size for *_, size in server.sent) <= 1 << 16


@pytest.mark.parametrize("name", ["a.jsonl", "groups.parquet", "a.jsonl.gz"])
def test_temporary_errors_lose_nothing(stream, write, server, name):
    write(f"served/{name}", FILES[name])
    faults = Counter()
    server.fault = lambda path: faults.update([0]) or (503, 429, "cut", None, None)[faults[0] % 5]
    assert_read_once(stream(f"{server.endpoint}/files/{name}"))
    assert server.num_failed > 3


@pytest.mark.parametrize("name", ["a.jsonl", "groups.parquet"])
def test_a_lasting_outage_and_a_stop_are_errors_and_skip_nothing(stream, write, server, name):
    write(f"served/{name}", FILES[name])
    data, stop = stream(f"{server.endpoint}/files/{name}"), threading.Event()
    for seconds, fault, text in ((0.0, lambda _: 503, "status 503"), (1e9, lambda _: stop.set() or 503, "Stopped")):
        server.fault, token = fault, retry.PATIENCE.set(retry.Patience(stop, seconds))
        with pytest.raises(UnreachableError, match=text):
            blocks_of(data)
        retry.PATIENCE.reset(token)


def test_a_stop_does_not_wait_for_a_server_that_hangs(stream, server):
    stop, release = threading.Event(), threading.Event()
    server.fault = lambda _: stop.set() or (release.wait() and None)
    token = retry.PATIENCE.set(retry.Patience(stop))
    try:
        with pytest.raises(UnreachableError, match="Stopped"):
            stream(f"{server.endpoint}/files/a.jsonl")
    finally:
        retry.PATIENCE.reset(token)
        release.set()


def test_numbered_urls_are_one_source_and_their_signature_stays_secret(stream, write, server, caplog):
    for number in range(3):
        write(f"served/part-{number:02}.jsonl", jsonl(documents(500, 500 * number)))
    server.signature = SECRET
    data = stream(f"{server.endpoint}/files/part-{{00..02}}.jsonl?{SECRET}")
    assert_read_once(data)
    faults = [None, 503]
    server.signature, server.fault = "expired", lambda _: faults.pop()
    with pytest.raises(UsageError, match=r"status 403.*may have expired") as caught:
        blocks_of(data)
    assert "Retrying" in caplog.text
    assert caught.value.__context__ is None
    assert "5ecre7" not in f"{caught.value} {caplog.text} {data.summary} {data.pinned} {data.mixture.labels}"


@pytest.fixture
def bucket(server, write, monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in {"ENDPOINT_URL": server.endpoint, "ACCESS_KEY_ID": "id", "SECRET_ACCESS_KEY": "key"}.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    write("served/web/a.jsonl", FILES["a.jsonl"])
    return server


def test_a_policy_for_a_folder_suffices_without_a_final_slash(stream, bucket):
    bucket.fault = lambda path: 403 if path in ("/files/web", "/files/secret.jsonl") else None
    assert_read_once(stream("s3://files/web"))
    with pytest.raises(UsageError, match=r"403.*AWS_ACCESS_KEY_ID"):
        stream("s3://files/secret.jsonl")


@pytest.mark.parametrize("key", ["web/logs//job.txt", "web/../job.txt"])
def test_a_key_that_fails_a_listing_is_named_at_once(stream, bucket, key):
    requests = []
    bucket.fault, bucket.other_objects = requests.append, [{"path": key, "size": 1, "oid": "1"}]
    with pytest.raises(UsageError, match=f"{key}.*Rename or delete"):
        stream("s3://files/web/*.jsonl")
    assert len(requests) == 1


def test_a_gs_object_is_read_with_the_variables_of_its_client(stream, write, server, monkeypatch):
    for name in [name for name in os.environ if name.startswith("GOOGLE_")]:
        monkeypatch.delenv(name)
    account = {"gcs_base_url": server.endpoint, "disable_oauth": True, "client_email": "", "private_key": ""}
    monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT_KEY", json.dumps(account | {"private_key_id": ""}))
    monkeypatch.setenv("GOOGLE_SKIP_SIGNATURE", "true")
    monkeypatch.setenv("GOOGLE_ALLOW_HTTP", "true")
    write("served/a.jsonl", FILES["a.jsonl"])
    assert_read_once(stream("gs://files/a.jsonl"))


@pytest.mark.parametrize("suffix", ["jsonl", "jsonl.gz"])
def test_a_small_file_takes_one_request(stream, write, server, suffix):
    for number in range(100):
        text = jsonl(documents(15, 15 * number))
        write(f"served/{number:03}.{suffix}", gzip.compress(text) if suffix.endswith("gz") else text)
    data = stream(f"{server.endpoint}/files/{{000..099}}.{suffix}")
    server.sent.clear()
    assert_read_once(data)
    assert sorted(name for name, *_ in server.sent) == [f"{number:03}.{suffix}" for number in range(100)]


def test_a_server_without_range_requests_is_refused(stream, write, server):
    write("served/a.jsonl", FILES["a.jsonl"])
    server.has_ranges = False
    with pytest.raises(UsageError, match="does not support range requests"):
        stream(f"{server.endpoint}/files/a.jsonl")


@pytest.fixture
def hub(server, write, monkeypatch, tmp_path):
    for number in range(10):
        write(f"served/data/train-{number:05}-of-00010.parquet", parquet(documents(150, 150 * number), 50))
    write("served/data/test-00000-of-00001.parquet", parquet(documents(10, COUNT), 50))
    server.use_as_hub(monkeypatch, tmp_path / "hf")
    return server


def test_a_hub_dataset_is_listed_in_pages_and_pinned(stream, hub):
    data = stream(DATASET)
    assert data.pinned == {"data": f"hf://datasets/{DATASET}", "data_revision": COMMIT}
    assert hub.num_pages >= 4
    assert not list(Path("hf").rglob("*.parquet"))
    assert_read_once(data)


def test_the_hub_is_asked_for_a_file_again_only_when_its_redirect_has_expired(write, server):
    write("served/a.bin", bytes(range(100)))
    paths, faults = [], [None] * 4 + [403] + [None] * 3
    server.fault = lambda path: paths.append(path.split("/")[1]) or faults.pop(0)
    url = f"http://localhost:{server.server_port}/datasets/{DATASET}/resolve/{COMMIT}/a.bin"
    store = WebStore("hub", lambda _: url, "", {"Authorization": "Bearer secret"}, is_pinned=True)
    for start in range(5):
        assert store.read(File("a.bin", 100, ""), start, start + 2) == bytes([start, start + 1])
    assert paths == ["datasets", "cdn", "cdn", "cdn", "cdn", "datasets", "cdn", "cdn"]
    assert {path.split("/")[1] for path in server.authorised} == {"datasets"}


def test_a_refusal_is_retried_if_it_comes_from_the_hubs_storage(write, server):
    write("served/a.bin", b"ab")
    faults = [None, 403, None, None, 403, 403]
    server.fault = lambda _: faults.pop(0)
    url = f"http://localhost:{server.server_port}/datasets/{DATASET}/resolve/{COMMIT}/a.bin"
    store = WebStore("hub", lambda _: url, "", is_pinned=True)
    assert store.read(File("a.bin", 2, ""), 0, 2) == b"ab"
    with pytest.raises(UsageError, match="status 403"):
        store.read(File("a.bin", 2, ""), 0, 2)


@pytest.mark.soak
def test_a_hub_listing_of_100_000_files(stream, write, server, monkeypatch, tmp_path):
    count = 100_000
    for number in range(count):
        write(f"served/data/{number // 1000}/{number}.jsonl", jsonl(documents(1, number)))
    server.page_size = 1000
    server.use_as_hub(monkeypatch, tmp_path / "hf")
    data = stream(DATASET)
    assert (data.counts["num_files"], data.mixture.sources[0].num_shards) == (count, -(-count // 64))
    assert len(server.sent) <= 2 * 8 * 64  # the validation sample, and the full one on which skipped rows are judged


@pytest.mark.parametrize("name", [DATASET, "served/data"])
def test_a_very_large_source_gets_a_hint_before_any_download(load, hub, monkeypatch, name):
    monkeypatch.setattr(sources, "LARGE_BYTES", 50_000)
    hints = []
    monkeypatch.setattr(sources.sys.stderr, "write", lambda text: hints.append((text, hub.num_bytes)), raising=False)
    load(name)
    assert [fetched for text, fetched in hints if "--streaming" in text] == [0]


@pytest.mark.parametrize(
    ("data", "settings", "text"),
    [
        ("table.csv", {}, "cannot be streamed; convert it"),
        ("ftp://host/a.jsonl", {}, "unknown scheme"),
        ("s3://id:5ecre7/x@bucket/a", {}, "s3://bucket/a takes no credentials"),
        ("https://host.invalid/a.jsonl?***", {}, "not stored. Pass --data again"),
        ("a.jsonl", {"eval_data": "a.jsonl"}, "names all files"),
        ("a.jsonl\na.jsonl", {}, "repeats an earlier one"),
        *(("a.jsonl\nb.jsonl", {"data_weights": text}, "one number above 0") for text in ("1", "1,0", "a,b", "1,nan")),
    ],
)
def test_bad_sources_get_a_clear_error(stream, write, data, settings, text):
    write("table.csv", "text\nabc\n")
    write("a.jsonl", FILES["a.jsonl"])
    with pytest.raises(UsageError, match=text):
        stream(data, **settings)


def test_a_url_needs_streaming(load):
    with pytest.raises(UsageError, match=r"^--data https://host\.invalid/a\.jsonl is a URL\. Add --streaming"):
        load(f"https://me:pass@host.invalid/a.jsonl?{SECRET}")
