"""A source that would lose many rows is refused. Rows that were never meant to be trained on do not count."""

import io
import json
from functools import partial

import pytest
from PIL import Image

from isles.proto.errors import UsageError
from isles.workers.trainer.data.context import Context, load_fitted
from isles.workers.trainer.data.dataset import load_images, load_labelled_text, load_text
from isles.workers.trainer.data.settings import DataSettings
from support.numbered_rows import blocks_of, numbers, row
from support.wait import until


def chat(number, roles=("user", "assistant"), reply="ok", **fields):
    return {"messages": [{"role": roles[0], "content": f"<{number}>"}, {"role": roles[1], "content": reply, **fields}]}


def chats(num_good, num_bad):
    return [*map(chat, range(num_good)), *(chat(number, ("customer", "agent")) for number in range(num_bad))]


@pytest.mark.parametrize("streaming", [False, True])
def test_a_large_loss_is_refused_with_reason_row_and_remedy(write, load, streaming):
    error = r"rows read from a.jsonl would be skipped.*unknown role 'customer'.*a.jsonl, line \d+.*--allow-skipped-rows"
    with pytest.raises(UsageError, match=error):
        load(write("a.jsonl", chats(80, 120)), streaming=streaming)
    for accepted in ({"allow_skipped_rows": True}, {"data_version": 11}):
        assert numbers(load("a.jsonl", streaming=streaming, **accepted).train)


def test_the_limit_is_one_percent_and_ten_rows(write, load):
    for num_good, num_bad in ((5, 10), (1089, 11)):
        assert load(write("a.jsonl", chats(num_good, num_bad))).counts["num_skipped_rows"] == num_bad
    with pytest.raises(UsageError, match="11 of 1,099 rows"):
        load(write("a.jsonl", chats(1088, 11)))


def test_each_source_and_split_is_judged_alone(write, load):
    write("large.jsonl", list(map(row, range(2000))))
    write("small.jsonl", chats(5, 11))
    for sources in ({"data": "large.jsonl\nsmall.jsonl"}, {"data": "large.jsonl", "eval_data": "small.jsonl"}):
        with pytest.raises(UsageError, match=r"11 of 16 rows read from small\.jsonl"):
            load(**sources)


@pytest.mark.parametrize(
    "record",
    [
        {},
        {"text": ""},
        {"prompt": "a", "completion": " "},
        {"prompt": "a", "completion": "b", "weight": 0},
        {"prompt": "a", "completion": "b", "kto_tag": False},
        {"prompt": "a", "chosen": "", "rejected": "b"},
        {"messages": []},
        {"messages": float("nan")},
        {"messages": [{"role": "system", "content": "a"}, {"role": "user", "content": "b"}]},
        {"messages": [{"role": "user", "content": None}, {"role": "assistant", "content": "b"}]},
        chat(0, reply=""),
        chat(0, weight=0),
        {"input_ids": []},
        {"input_ids": [1, 2], "labels": [-100, -100]},
        row(99),  # it is validated on
    ],
)
def test_empty_unlabelled_and_unwanted_rows_do_not_count(write, load, record):
    data = load(write("a.jsonl", [*map(row, range(5)), *[record] * 20]), eval_data=write("b.jsonl", [row(99)]))
    assert (numbers(data.train), data.counts["num_skipped_rows"]) == (list(range(5)), 20)


@pytest.mark.parametrize(
    "record",
    [
        chat(0, ("user", "user")),
        chat(0, reply=None, answer="in another field"),
        {"messages": "no list"},
        row(0, image="a.png"),
        {"input_ids": [1, 2], "labels": [2, 3]},
        {"prompt": "long " * 50, "completion": "beyond the context"},
    ],
)
def test_rows_that_are_misread_count(write, load, record):
    with pytest.raises(UsageError, match="20 of 25 rows"):
        load(write("a.jsonl", [*map(row, range(5)), *[record] * 20]), context=100)


def test_classifiers_have_the_same_limit(write):
    good = [{"text": f"Row {number}", "label": "ab"[number % 2]} for number in range(10)]
    read = partial(load_labelled_text, DataSettings(data="a.jsonl"), None, 100)
    write("a.jsonl", good + [{"text": "unlabelled", "label": label} for label in (None, "NaN", -100)] * 11)
    assert read().counts["num_skipped_rows"] == 33
    write("a.jsonl", good + [{"text": ["in", "pieces"], "label": "a"}] * 11)
    with pytest.raises(UsageError, match=r"11 of 21 rows.*expected text"):
        read()

    Image.new("L", (2, 2)).save(file := io.BytesIO(), "PNG")
    for number in range(15):
        write(f"d/{'ab'[number % 2]}/{number}.png", file.getvalue() if number < 4 else b"broken")
    with pytest.raises(UsageError, match=r"11 of 15 rows.*broken"):
        load_images(DataSettings(data="d"))


@pytest.mark.long
def test_a_stream_reports_a_loss_that_its_sample_missed(write, load, monkeypatch):
    monkeypatch.setattr("isles.workers.trainer.data.streaming.source.SAMPLE_CHARS", 16)
    lines = [json.dumps(row(number)) for number in range(4000)]
    lines[2020:2080] = [line.replace("{", "[") for line in lines[2020:2050]] + [json.dumps(chats(0, 1)[0])] * 30
    write("a.jsonl", "\n".join(lines))
    for settings, share in (({}, 60 / 4000), ({"allow_skipped_rows": True}, None)):
        data = load("a.jsonl", streaming=True, eval_data=write("b.jsonl", [row(-1)]), **settings)
        assert not any(block.num_lost for block in blocks_of(data, 1))
        stream = data.mixture.batches(1, list, 0, dict.fromkeys(range(data.mixture.sources[0].num_shards), 0))
        try:
            stream.prefetch(1 << 20)
            until(lambda: stream.collect() or not stream.is_loading, "all blocks")  # noqa: B023
            assert stream.metrics().get("data_skipped") == share
        finally:
            stream.close()


def fitted(**settings):
    return load_fitted(partial(load_text, DataSettings(**settings), None), Context(256, 32, is_fitted=True))


def long_rows(length, count):
    return [row(number) | {"prompt": f"<{number}>" + "." * length} for number in range(count)]


@pytest.mark.long
def test_the_context_fits_validation_rows_however_many_are_trained(write):
    files = {"data": write("a.jsonl", list(map(row, range(2000)))), "eval_data": "b.jsonl"}
    write("b.jsonl", [row(-1), *long_rows(100, 15)])
    assert (fitted(**files).context, len(fitted(**files).validation)) == (128, 16)
    assert len(fitted(**files, data_version=11).validation) == 1


def test_a_few_validation_rows_beyond_the_model_neither_raise_the_context_nor_stop_the_run(write):
    files = {"data": write("a.jsonl", list(map(row, range(2000)))), "eval_data": "b.jsonl"}
    write("b.jsonl", [row(-1), *long_rows(300, 2)])
    assert fitted(**files).context == 32
    write("b.jsonl", [row(-1), *long_rows(300, 11)])
    with pytest.raises(UsageError, match=r"11 of 12 rows read from b\.jsonl exceed 256 tokens"):
        fitted(**files)
