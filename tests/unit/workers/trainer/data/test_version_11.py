"""Tool calls, doubtful labels and rows that are also validated on. A stored run keeps its examples."""

import json
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from isles.proto.errors import UsageError
from isles.workers.trainer.data.dataset import load_labelled_text, load_records
from isles.workers.trainer.data.settings import DataSettings


def text_of(examples):
    return [bytes(ids.tolist()).decode() for ids, _ in examples]


def call(arguments):
    reply = {"role": "assistant", "content": "", "tool_calls": [{"function": {"name": "f", "arguments": arguments}}]}
    return {"messages": [{"role": "user", "content": "Go."}, reply]}


def arguments_of(data):
    return json.loads(data.previews[0]["text"].split("<tool_call>")[1].split("</tool_call>")[0])["arguments"]


@pytest.mark.parametrize("streaming", [False, True])
@pytest.mark.parametrize(
    ("stored", "trained"),
    [
        (datetime.fromisoformat("2030-02-03"), "2030-02-03"),
        (datetime(2030, 2, 3, 4, 5, tzinfo=UTC), "2030-02-03T04:05:00+00:00"),
        ([{"on": date(2030, 2, 3)}], [{"on": "2030-02-03"}]),
        (Decimal("1.50"), 1.5),
    ],
)
def test_the_types_of_a_table_become_json_values(load, stored, trained, streaming):
    pq.write_table(pa.Table.from_pylist([call({"value": stored})]), "a.parquet")
    assert arguments_of(load("a.parquet", streaming=streaming)) == {"value": trained}


def test_a_date_or_an_amount_may_be_the_answer_or_a_part_of_it(load):
    answers = {"day": date(2030, 2, 3), "price": Decimal("1.50"), "both": {"on": datetime.fromisoformat("2030-02-03")}}
    table = pa.Table.from_pylist([{"prompt": "", **answers}])
    pq.write_table(table.append_column("map", pa.array([[("a", 1)]], pa.map_(pa.string(), pa.int8()))), "a.parquet")
    trained = [text_of(load("a.parquet", completion_column=name).train)[0] for name in (*answers, "map")]
    assert trained == ["2030-02-03\n", "1.50\n", '{"on": "2030-02-03"}\n', '{"a": 1}\n']
    stored = load("a.parquet", completion_column="both", data_version=10)
    assert text_of(stored.train) == ['{"on": "2030-02-03 00:00:00"}\n']


@pytest.mark.parametrize(
    ("written", "trained"), [(json.dumps('{"a": "1"}'), {"a": "1"}), ("{'a': None}", {"a": None}), ("", {})]
)
def test_arguments_are_decoded_until_they_are_an_object(write, load, written, trained):
    assert arguments_of(load(name := write("a.jsonl", [call(written)]))) == trained
    assert isinstance(arguments_of(load(name, data_version=10)), str)


@pytest.mark.parametrize("written", ['{"a": 1', "[1]", "7", '{"a": NaN}'])
def test_a_call_with_other_arguments_is_never_trained(write, load, written):
    with pytest.raises(UsageError, match=r"arguments of a tool call are not a JSON object\): a.jsonl, line 1"):
        load(write("a.jsonl", [call(written)]))


def reviews(labels, column="label", answer=("Poor.", "Fine.").__getitem__):
    return [{"prompt": f"Meal {n}: ", "completion": answer(n % 2), column: labels[n % 2]} for n in range(20)]


@pytest.mark.parametrize("labels", [(0, 1), (-1, 1), ("no", "yes"), (False, True)])
def test_a_label_that_may_be_a_class_needs_a_flag(write, load, labels):
    name = write("a.jsonl", reviews(labels))
    with pytest.raises(UsageError, match=r"line 1: .* --label-column none .* --label-column label"):
        load(name)
    choices = {"label_column": "none"}, {"label_column": "label"}, {"data_version": 10}
    assert [load(name, **choice).counts["num_examples"] for choice in choices] == [20, 10, 10]


@pytest.mark.parametrize("labels", [(1, 0), (True, False)])
def test_a_stream_is_refused_although_its_sample_has_one_class(write, load, labels):
    with pytest.raises(UsageError, match="--label-column none"):
        load(write("a.jsonl", reviews(labels)), streaming=True)


@pytest.mark.parametrize("num_others", [0, 10])
def test_a_class_is_not_dropped_if_it_is_rare_or_has_its_own_file(write, load, num_others):
    rows = reviews((False, True))
    write("d/a.jsonl", rows[0 : 20 if not num_others else 4 : 2] + rows[1 : 2 * num_others : 2])
    write("d/b.jsonl", rows[1::2])
    with pytest.raises(UsageError, match="--label-column none"):
        load("d")


def test_ratings_that_cannot_be_classes_need_no_flag(write, load):
    varied = [row | {"completion": f"Answer {number}"} for number, row in enumerate(reviews((False, True)))]
    for rows, count in ((varied, 10), (reviews((0, 1), "kto_tag"), 10), (reviews((1, 1)), 20)):
        assert load(write("a.jsonl", rows)).counts["num_examples"] == count
    rows = [{"prompt": f"<{number}>", "completion": f"A{number}", "label": number % 2 == 0} for number in range(60)]
    stream = load(write("b.jsonl", rows), streaming=True, eval_data=write("c.jsonl", rows[:4]))
    assert trained_numbers(stream) == list(range(4, 60, 2))


LAYOUTS = {
    "completions": lambda number: {"prompt": f"<{number}>", "completion": "ok"},
    "documents": lambda number: {"text": f"<{number}> and more"},
    "both": lambda number: LAYOUTS["completions" if number % 2 else "documents"](number),
}


def trained_numbers(data):
    if not hasattr(data.mixture, "sources"):
        text = "".join(text_of(data.train))
    else:
        shards = ((source, shard) for source in data.mixture.sources for shard in range(source.num_shards))
        blocks = (block for source, shard in shards for block in source.blocks(shard, 0, 1))
        text = b"".join(example[::4] for block in blocks for example in block.examples)
        text = bytes(byte if byte < 128 else 255 - byte for byte in text).decode()  # prompts are stored inverted
    return [number for number in range(60) if f"<{number}>" in text]


@pytest.mark.parametrize("streaming", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("given", [{"data": "d"}, {"data": "d/train.jsonl", "eval_data": "d/validation.jsonl"}])
def test_supplied_validation_rows_are_not_trained_on(write, load, layout, streaming, given):
    write("d/train.jsonl", list(map(LAYOUTS[layout], range(40))))
    write("d/validation.jsonl", [LAYOUTS[layout](number) | {"id": 1} for number in range(57, 0, -3)])
    assert trained_numbers(load(**given, streaming=streaming)) == [n for n in range(40) if n % 3 or not n]
    assert trained_numbers(load(**given, streaming=streaming, data_version=10)) == list(range(40))


def test_a_stream_leaves_out_validation_rows_beyond_its_sample(write, load):
    rows = [{"prompt": f"<{number}>" + "." * 20_000, "completion": "ok"} for number in range(60)]
    data = load(write("a.jsonl", rows), context=30_000, eval_data=write("b.jsonl", rows[20:]), streaming=True)
    assert len(data.validation) < 40
    assert trained_numbers(data) == list(range(20))


def test_the_start_of_a_text_file_is_not_trained_on(write, load):
    text = "".join(f"<{number:02}>." for number in range(10, 60))
    data = load(write("a.txt", text), context=10, eval_data=write("b.txt", text[:53]))
    assert trained_numbers(data) == list(range(20, 60))


@pytest.mark.parametrize("read", [lambda settings: load_labelled_text(settings, None, 99), load_records])
def test_classifiers_and_custom_tasks_leave_validation_rows_out_too(write, read):
    rows = [{"text": f"word {number}", "label": number % 2} for number in range(10)]
    files = {"data": write("a.jsonl", rows), "eval_data": write("b.jsonl", rows[6:])}
    new, old = (read(DataSettings(**files, data_version=version)) for version in (11, 10))
    assert (list(new.train), list(new.validation)) == (list(old.train)[:6], list(old.train)[6:])
    assert (new.counts["num_skipped_rows"], new.num_tokens, len(new.validation_keys)) == (4, 6, 4)
    with pytest.raises(UsageError, match="None remains"):
        read(DataSettings(data="b.jsonl", eval_data="a.jsonl"))


@pytest.mark.parametrize(("other", "error"), [("a.jsonl", "names all files"), ("b.jsonl", "also in the validation")])
def test_validating_on_all_rows_is_refused_except_in_a_stored_run(write, load, other, error):
    for name in ("a.jsonl", "b.jsonl"):
        write(name, list(map(LAYOUTS["completions"], range(5))))
    with pytest.raises(UsageError, match=error):
        load("a.jsonl", eval_data=other)
    assert len(load("a.jsonl", eval_data=other, data_version=10).train) == 5


def lines(numbers):
    return "".join(f"This is line <{number}> of a book.\n" for number in numbers)


@pytest.mark.parametrize("parts", [[range(9)], [range(50, 60)], [range(20, 35)], [range(5, 15), range(10, 30)]])
@pytest.mark.parametrize("is_large", [False, True])
def test_validation_text_is_cut_out_of_a_text_file(write, load, monkeypatch, parts, is_large):
    if is_large:
        monkeypatch.setattr("isles.workers.trainer.data.formats.readers.BLOCK_SIZE", 37)
        monkeypatch.setattr("isles.workers.trainer.data.passages.COMPARED_CHARS", 120)
    for name, part in enumerate(parts):
        write(f"v/{name}.txt", lines(part))
    data = load(write("a.txt", lines(range(60))), eval_data="v")
    rest = [number for number in range(60) if not any(number in part for part in parts)]
    assert "".join(text_of(data.train)).split() == lines(rest).split()
    assert "(also in the validation data): a.txt" in data.warnings[0]
    assert trained_numbers(load("a.txt", eval_data="v", data_version=10)) == list(range(60))


@pytest.mark.parametrize("streaming", [False, True])
def test_texts_that_share_only_a_licence_are_no_copies(write, load, streaming):
    licence = lines(range(100, 300))
    train, other = (licence + lines(part) + licence for part in (range(60), range(70, 80)))
    data = load(write("a.txt", train), eval_data=write("b.txt", other), streaming=streaming)
    assert trained_numbers(data) == list(range(60))
    assert "passage" not in " ".join(data.warnings)


@pytest.mark.parametrize("part", [range(9), range(50, 60)])
def test_a_stream_is_refused_if_it_begins_or_ends_with_the_validation_text(write, load, part):
    files = {"data": write("a.txt", lines(range(60))), "eval_data": write("b.txt", lines(part))}
    with pytest.raises(UsageError, match=r"a\.txt .*b\.txt.* --streaming"):
        load(**files, streaming=True)
    assert trained_numbers(load(**files, streaming=True, data_version=10)) == list(range(60))


@pytest.mark.long
@pytest.mark.parametrize("streaming", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("sources", ["d\ne", "e\nd"])
def test_no_source_trains_on_the_validation_split_of_another(write, load, layout, sources, streaming):
    for name, numbers in {"d/train": range(20), "e/train": range(20, 60), "e/validation": range(15, 25)}.items():
        write(f"{name}.jsonl", list(map(LAYOUTS[layout], numbers)))
    assert set(trained_numbers(load(sources, streaming=streaming))).isdisjoint(range(15, 25))
    assert set(trained_numbers(load(sources, streaming=streaming, data_version=10))) & set(range(15, 20))
    for numbers in (range(40, 50), range(15, 25)):  # the cache of the other source must follow
        write("d/validation.jsonl", list(map(LAYOUTS[layout], numbers)))
        assert set(trained_numbers(load(sources, streaming=streaming))) == set(range(60)) - {*range(15, 25), *numbers}


def test_a_source_with_a_validation_split_does_not_train_on_rows_that_another_holds_out(write, load):
    for name, numbers in {"a": range(60), "d/train": range(60), "d/validation": range(70, 80)}.items():
        write(f"{name}.jsonl", list(map(LAYOUTS["completions"], numbers)))
    data = load("a.jsonl\nd")
    assert len(trained_numbers(data)) == 57
    assert set(text_of(data.train)).isdisjoint(text_of(data.validation))
