"""Equal rows stay on one side of the split, and validation data that is trained on gets a warning."""

import random
import re
from collections import Counter
from contextlib import suppress

import pytest

from isles.workers.trainer.data import splits
from isles.workers.trainer.data.dataset import load_labelled_text, load_records
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.storage import preparation

ROWS = {
    "prompt_completion": lambda name: {"prompt": f"{name}?", "completion": "yes"},
    "messages": lambda name: {"messages": [{"role": "user", "content": name}, {"role": "assistant", "content": "yes"}]},
    "text": lambda name: {"text": f"About\n{name}, at some length."},
}


def rows(numbers, layout="prompt_completion"):
    return [ROWS[layout](f"crate{number}x") for number in numbers]


def shuffled(numbers):
    return random.Random(1).sample(numbers, len(numbers))


def crates(examples):
    text = b"".join(bytes(ids.tolist()) for ids, _ in examples).decode()
    return [int(number) for number in re.findall(r"crate(\d+)x", text)]


def overlaps(data):
    return [warning.split()[0] for warning in data.warnings if "also trained on" in warning]


@pytest.mark.long
@pytest.mark.parametrize("layout", ROWS)
def test_the_copies_of_a_row_stay_together_and_none_is_lost(write, load, layout):
    numbers = shuffled([*range(100)] * 3)
    data = load(write("a.jsonl", rows(numbers, layout)), context=100)
    trained, validated = crates(data.train), crates(data.validation)
    assert len(set(validated)) == 5
    assert set(trained).isdisjoint(validated)
    assert Counter(trained + validated) == Counter(numbers)
    assert data.warnings == ()


@pytest.mark.long
@pytest.mark.parametrize("layout", ROWS)
def test_other_rows_and_their_order_do_not_change_a_rows_side(write, load, layout):
    def held_out(name, numbers):
        return set(crates(load(write(name, rows(numbers, layout)), context=100).validation))

    first = held_out("a.jsonl", range(200))
    assert len(first) == 10
    assert held_out("b.jsonl", shuffled(range(200))) == first
    assert held_out("c.jsonl", range(209)) <= first | {*range(200, 209)}
    assert held_out("d.jsonl", range(1, 200)) >= first - {0}


@pytest.mark.parametrize("layout", ROWS)
def test_tokenizer_template_and_context_do_not_change_a_rows_side(write, load, tokenizer, layout):
    expected = crates(load(name := write("a.jsonl", rows(range(60), layout))).validation)
    template = write("own.jinja", "{% for turn in messages %}{{ turn.content }}</s>{% endfor %}")
    data = load(name, tokenizer, 40, chat_template=template)
    text = "".join(tokenizer.decode(ids) for ids, _ in data.validation)
    assert list(map(int, re.findall(r"crate(\d+)x", text))) == expected


@pytest.mark.parametrize("columns", [["input_ids"], ["input_ids", "labels"]])
def test_rows_of_token_ids_keep_their_side_when_they_are_cut(write, load, columns):
    records = [dict.fromkeys(columns, tuple(b"crate%dx and more" % number)) for number in range(60)]
    whole, cut = load(write("a.jsonl", records)), load(write("b.jsonl", records[::-1]), context=10)
    assert sorted(crates(whole.validation)) == sorted(crates(cut.validation)) != []


@pytest.mark.parametrize("num_classes", [3, 50, 100])
def test_labelled_rows_keep_their_side_in_classes_of_any_size(write, tokenizer, num_classes):
    records = [{"text": f"thing {number}", "label": number % num_classes} for number in range(100)]
    first = load_labelled_text(DataSettings(data=write("a.jsonl", records)), None, 99)
    second = load_labelled_text(DataSettings(data=write("b.jsonl", shuffled(records))), tokenizer, 99)
    texts = {tokenizer.decode(inputs["input_ids"][1:]) for inputs, _ in second.validation}
    assert texts == {bytes(inputs["input_ids"]).decode() for inputs, _ in first.validation}


def test_a_document_that_fills_the_data_is_never_held_out_whole(write, load):
    data = load(write("a.jsonl", [*rows(range(30), "text"), {"text": str([*range(2000)])}]), context=100)
    assert len(data.validation) == round(0.05 * (len(data.train) + len(data.validation)))


def test_equal_tokens_that_are_split_differently_have_other_digests(write, load):
    files = [[{"prompt": str(number), "completion": "y" * size} for number in range(40)] for size in (20, 21)]
    assert load(write("a.jsonl", files[0]), context=9).digest != load(write("b.jsonl", files[1]), context=9).digest


def test_data_without_copies_is_split_as_before(write, load):
    new, old = (load(write("a.jsonl", rows(range(100))), data_version=version) for version in (6, 5))
    assert crates(new.validation) == crates(old.validation) == [3, 21, 51, 68, 84]


@pytest.mark.parametrize(
    ("layout", "expected"),
    [
        ("prompt_completion", ("8c1b15733f08", 114, [3, 21, 11, 28, 4, 36])),
        ("text", ("e4e90cea2255", 37, [14, 15, 16, 27, 28, 29])),
    ],
)
def test_a_stored_run_keeps_the_rows_that_0_6_0_held_out_and_is_warned(write, load, layout, expected):
    data = load(write("a.jsonl", rows([*range(40)] * 3, layout)), context=100, data_version=5)
    assert (data.digest[:12], len(data.train), crates(data.validation)) == expected
    assert overlaps(data) == ["100%"]


@pytest.mark.long
def test_a_row_that_fills_the_data_is_trained_on(write, load):
    data = load(write("a.jsonl", rows([3] * 500 + [*range(100)])))
    assert crates(data.train).count(3) == 501
    assert len(data.validation) == 5


@pytest.mark.parametrize("num_different", [1, 4])
def test_very_few_different_rows_all_train_with_a_warning(write, load, num_different):
    data = load(write("a.jsonl", rows(number % num_different for number in range(40))))
    assert (len(data.train), len(data.validation), overlaps(data)) == (38, 2, ["100%"])


def test_an_oversampled_class_is_validated_on_unseen_rows(write):
    labelled = [{"text": f"thing {number}", "label": int(number < 10)} for number in [*range(100), *[*range(10)] * 8]]
    data = load_labelled_text(DataSettings(data=write("a.jsonl", labelled)), None, 99)
    assert {label for _, label in data.validation} == {"0", "1"}
    assert list(data.validation_classes) == [int(label) for _, label in data.validation]
    assert set(map(repr, data.train)).isdisjoint(map(repr, data.validation))


def test_equal_records_of_a_custom_task_stay_together(write):
    data = load_records(DataSettings(data=write("a.jsonl", rows(range(40)) * 2)))
    assert (len(data.train), len(data.validation)) == (76, 4)
    assert set(map(repr, data.train)).isdisjoint(map(repr, data.validation))


@pytest.mark.long
@pytest.mark.parametrize("layout", ["messages", "text"])
def test_one_source_does_not_train_on_what_another_holds_out(write, load, layout):
    names = f"{write('a.jsonl', rows(range(200), layout))}\n{write('b.jsonl', rows(shuffled(range(150)), layout))}"
    data = load(names, context=100)
    assert set(crates(data.train)).isdisjoint(crates(data.validation))
    assert not overlaps(data)
    assert overlaps(load(names, context=100, data_version=5))


@pytest.mark.parametrize("layout", ROWS)
def test_a_stored_run_warns_of_supplied_copies_however_the_cache_was_filled(write, load, layout):
    write("d/train.jsonl", rows(range(100, 200), layout))
    write("d/validation.jsonl", rows(shuffled(range(190, 210)), layout))
    for _ in range(2):
        assert overlaps(load("d", context=100, data_version=10)) == ["50%"]
        assert overlaps(load("d/train.jsonl", eval_data="d/validation.jsonl", context=100, data_version=10)) == ["50%"]


def test_the_copies_in_all_sources_add_up(write, load):
    names = [write(f"{first}.jsonl", rows(range(first, first + 50))) for first in (0, 50, 100)]
    other = write("other.jsonl", rows([0, 50, 100, *range(900, 917)]))
    assert overlaps(load("\n".join(names), eval_data=other, data_version=10)) == ["15%"]
    assert set(crates(load("\n".join(names), eval_data=other).train)) == set(range(150)) - {0, 50, 100}


def test_text_that_contains_the_end_token_is_not_taken_for_several_documents(write, load, tokenizer):
    chats = [{"text": f"system: The same in every row.</s>user: {number}</s>"} for number in range(100)]
    new, old = (load(write("a.jsonl", chats), tokenizer, 100, data_version=version) for version in (6, 5))
    assert not new.warnings
    assert list(map(repr, new.train)) == list(map(repr, old.train))


def test_an_interrupted_preparation_finds_the_same_documents(write, load, monkeypatch):
    name = write("a.jsonl", rows(shuffled([*range(30)] * 2), "text"))
    expected = crates(load(name, context=100).validation)
    monkeypatch.setenv("HF_HOME", "second")
    monkeypatch.setattr(preparation, "CHECKPOINT_SECONDS", 0)
    write_checkpoint, calls = preparation.atomic_write, iter(range(1000))

    def interrupt(*arguments):
        if next(calls) % 20 == 19:  # after examples that the last checkpoint does not cover
            raise KeyboardInterrupt
        write_checkpoint(*arguments)

    monkeypatch.setattr(preparation, "atomic_write", interrupt)
    for _ in range(20):
        with suppress(KeyboardInterrupt):
            load(name, context=100)
    assert crates(load(name, context=100).validation) == expected


def test_a_second_load_reads_no_example(write, load, monkeypatch):
    expected = crates(load(name := write("a.jsonl", rows(range(40)) * 2)).validation)
    monkeypatch.setattr(splits, "_Items", None)
    assert crates(load(name).validation) == expected
