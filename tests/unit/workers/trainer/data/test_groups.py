"""The rows of one question or conversation stay on one side of the split."""

import io
import re

import pytest
from PIL import Image

from isles.workers.trainer.data.dataset import load_images, load_labelled_text
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.storage.store import ExampleWriter, Keyed, stored_prefixes


def chat(*texts):
    return {"messages": [{"role": ("user", "assistant")[n % 2], "content": text} for n, text in enumerate(texts)]}


def tokens(question, answer):
    return {"input_ids": [*question.encode(), answer], "labels": [-100] * len(question) + [answer]}


ROWS = {
    "answers": lambda topic, n: {"prompt": f"On{' ' * (n + 1)}{topic}", "completion": f"Answer {n}"},
    "turns": lambda topic, n: chat(topic, "Yes", *["And?", "More"] * n),
    "turns after a long opening": lambda topic, n: chat(*["Hi", "Ho"] * 6, topic, "Yes", *["And?", "More"] * n),
    "topic in the system prompt": lambda topic, n: chat("Sum up", f"Answer {n}") | {"system": topic},
    "token IDs": tokens,
}


def rows(kind, num_topics, size):
    return [ROWS[kind](f"topic{number}x", n) for n in range(size) for number in range(num_topics)]


def topics(examples):
    return [int(re.search(rb"topic(\d+)x", bytes(ids.tolist()))[1]) for ids, _ in examples]


@pytest.mark.long
@pytest.mark.parametrize("kind", ROWS)
@pytest.mark.parametrize(("num_topics", "num_validated"), [(40, 6), (6, 3)])
def test_a_topic_is_either_trained_or_validated(write, load, kind, num_topics, num_validated):
    data = load(write("a.jsonl", rows(kind, num_topics, 3)))
    assert (len(data.train), len(data.validation)) == (3 * num_topics - num_validated, num_validated)
    assert set(topics(data.train)).isdisjoint(topics(data.validation))
    assert data.warnings == ()


def test_groups_span_sources(write, load):
    turns = rows("turns", 80, 2)
    data = load("\n".join([write("a.jsonl", turns[:80]), write("b.jsonl", turns[80:100])]))
    assert set(topics(data.train)).isdisjoint(topics(data.validation))


@pytest.mark.long
@pytest.mark.parametrize("kind", ["answers", "turns", "turns after a long opening"])
def test_the_common_system_prompt_and_the_order_move_no_row(write, load, kind):
    plain = load(write("a.jsonl", rows(kind, 40, 2)))
    edited = load(write("b.jsonl", [row | {"system": "Be kind."} for row in rows(kind, 40, 2)[::-1]]))
    assert topics(plain.validation) == topics(edited.validation)[::-1]
    assert list(plain.validation_keys) == list(edited.validation_keys)[::-1]


@pytest.mark.parametrize(("num_topics", "size"), [(1, 100), (4, 5), (8, 50)])
def test_too_few_groups_are_split_by_rows_with_a_warning(write, load, num_topics, size):
    data = load(write("a.jsonl", rows("answers", num_topics, size)))
    assert len(data.validation) == num_topics * size // 20
    [warning] = data.warnings
    assert re.match("100% of the validation rows of a.jsonl share their question .* too few", warning)


def test_a_stored_run_keeps_its_split(write, load):
    assert topics(load(write("a.jsonl", rows("turns", 40, 3)), data_version=7).validation) == [26, 27, 3, 6, 11, 19]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["answers", "topic in the system prompt", "token IDs"])
def test_every_task_is_trained_but_a_stored_run_keeps_its_split_and_warns(write, load, kind):
    path = write("a.jsonl", rows(kind, 10, 50))
    assert len(set(topics(load(path).train))) == 10
    stored = load(path, data_version=8)
    assert len(set(topics(stored.train))) == 9
    assert "all rows of 1 prompt of a.jsonl" in str(stored.warnings)


def test_a_greeting_is_no_question(write, load):
    chats = [chat("", f"I am topic{n % 12}x", f"Question {n}", "Yes")["messages"][1:] for n in range(120)]
    path = write("a.jsonl", [{"messages": one} for one in chats])
    assert [len(set(topics(load(path, data_version=version).train))) for version in (8, 9)] == [11, 12]


@pytest.mark.long
def test_a_long_conversation_is_no_task(write, load):
    data = load(write("a.jsonl", rows("turns", 10, 24)), context=2048)
    assert len(set(topics(data.train))) == 9
    assert "validation" not in str(data.warnings).lower()


@pytest.mark.long
def test_small_tasks_that_are_held_out_are_warned_of(write, load):
    [warning] = load(write("a.jsonl", rows("answers", 100, 50))).warnings
    assert warning.startswith("Validation takes all rows of 5 prompts of a.jsonl")


@pytest.mark.parametrize("kind", ["answers", "topic in the system prompt", "token IDs"])
def test_the_warning_names_the_task_that_is_held_out(write, load, tokenizer, kind):
    extra = {"system": "Be kind. " * 20} if kind == "answers" else {}
    tokenizer = None if kind == "token IDs" else tokenizer
    data = load(write("a.jsonl", [row | extra for row in rows(kind, 10, 50)]), tokenizer, data_version=8)
    ids = data.validation[0][0].tolist()
    topic = re.search(r"topic\d+x", tokenizer.decode(ids) if tokenizer else bytes(ids).decode())[0]
    assert re.search(rf"1 prompt of a.jsonl: '[^']*{topic}[^']*' \(50 rows\)\. If", data.warnings[-1])
    assert "kind" not in data.warnings[-1]


def test_the_warning_names_a_classifiers_query(write):
    pairs = [{"text": f"query {n // 50}", "text_pair": f"passage {n}", "label": n % 2} for n in range(500)]
    data = load_labelled_text(DataSettings(data=write("a.jsonl", pairs)), None, 99)
    query = bytes(data.validation[0][0]["input_ids"][:7]).decode()
    assert f"1 prompt of a.jsonl: '{query} passage" in str(data.warnings)


@pytest.mark.parametrize(("reply", "warns"), [("SELECT name FROM ships WHERE deck =", True), ("Deck", False)])
def test_long_replies_on_both_sides_are_warned_of(write, load, reply, warns):
    data = load(write("a.jsonl", [chat(f"Wording {n}", f"{reply} {n % 20}") for n in range(80)]))
    assert ("100% of the validation rows of a.jsonl have a long reply" in str(data.warnings)) == warns


def test_an_empty_prompt_is_no_question(write, load):
    data = load(write("a.jsonl", [{"prompt": "", "completion": f"Poem {n}"} for n in range(60)]))
    assert len(data.validation) == 3
    assert "share their question" not in str(data.warnings)


def test_supplied_rows_of_trained_conversations_are_warned_of(write, load):
    turns = rows("turns", 10, 2)
    [warning] = load(write("a.jsonl", turns[15:]), eval_data=write("b.jsonl", turns[:10])).warnings
    assert warning.startswith("50% of the validation rows of b.jsonl share their question or conversation")


@pytest.mark.parametrize("extra", [{}, {"system": "Be kind."}])
@pytest.mark.parametrize("kind", ["answers", "turns", "turns after a long opening"])
def test_supplied_rows_with_a_later_turn_or_another_system_prompt_are_warned_of(write, load, kind, extra):
    both = rows(kind, 10, 2)
    supplied = write("b.jsonl", [row | extra for row in both[10:]])
    [warning] = load(write("a.jsonl", both[:5]), eval_data=supplied).warnings
    assert warning.startswith("50% of the validation rows of b.jsonl share their question or conversation")


def classified(write, records, **settings):
    data = load_labelled_text(DataSettings(data=write("a.jsonl", records), **settings), None, 99)
    return [{bytes(one["input_ids"]).split(b"\n")[0] for one, _ in side} for side in (data.train, data.validation)]


def test_names_of_classes_move_no_row_even_if_they_sort_differently(write):
    first, *others = (
        classified(write, [{"text": f"thing {n}", "label": names[n % 3]} for n in range(90)])
        for names in ("abc", "zyx", "nmo")
    )
    assert others == [first, first]


def test_names_of_folders_move_no_image(write):
    def validated(names):
        for shade in range(60):
            Image.new("L", (1, 1), shade).save(file := io.BytesIO(), "png")
            write(f"{names}/{names[shade % 2]}/{shade}.png", file.getvalue())
        return {image.tobytes() for image, _ in load_images(DataSettings(data=names)).validation}

    assert validated("ab") == validated("zy")


def test_pairs_with_one_first_text_stay_together_across_classes(write):
    pairs = [{"text": f"query {n // 3}", "text_pair": f"passage {n}", "label": n % 3} for n in range(180)]
    trained, validated = classified(write, pairs)
    assert (len(trained), len(validated)) == (57, 3)
    assert classified(write, pairs[::-1]) == [trained, validated]


def test_a_query_with_many_passages_stays_together(write):
    pairs = [{"text": f"query {n // 30}", "text_pair": f"passage {n}", "label": n % 2} for n in range(600)]
    trained, validated = classified(write, pairs)
    assert trained.isdisjoint(validated)


def test_an_interrupted_preparation_keeps_only_the_prefixes_of_its_kept_rows(tmp_path):
    with ExampleWriter(path := tmp_path / "train") as writer:
        writer.write([b"a", Keyed(b"b", prefixes=[1, 2])])
        kept = writer.sync()
        writer.write([Keyed(b"c", prefixes=[3])])
    with ExampleWriter(path, *kept) as writer:
        writer.write([Keyed(b"d", prefixes=[4])])
    assert [part.tolist() for part in stored_prefixes(path)] == [[1, 1, 2], [1, 2, 4]]
