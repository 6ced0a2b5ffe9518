"""Every layout counts the rows in which a field that it uses is empty."""

import pytest


def chat(question, *rest):
    texts = [question, *rest, "yes"]
    return [{"role": ("user", "assistant")[place % 2], "content": text} for place, text in enumerate(texts)]


LAYOUTS = {
    "text": lambda value: {"text": value},
    "prompt": lambda value: {"prompt": value, "completion": "yes"},
    "prompt with system": lambda value: {"system": "Be brief.", "prompt": value, "completion": "yes"},
    "completion": lambda value: {"prompt": f"Is it {value}?", "completion": value},
    "instruction": lambda value: {"instruction": value, "input": "a crate", "output": "yes"},
    "output": lambda value: {"instruction": f"Is it {value}?", "output": value},
    "question": lambda value: {"question": value, "answer": "yes"},
    "user message": lambda value: {"messages": chat(value)},
    "earlier reply": lambda value: {"messages": chat("Is it?", value, "Is it?")},
    "sharegpt": lambda value: {"conversations": [{"from": "human", "value": value}, {"from": "gpt", "value": "yes"}]},
    "history": lambda value: {"instruction": "Is it?", "output": "yes", "history": [[value, "no"]]},
    "preference": lambda value: {"prompt": value, "chosen": "yes", "rejected": "no"},
}


@pytest.mark.long
@pytest.mark.parametrize("empty", ["", " \n", None, float("nan")])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_rows_with_an_empty_field_are_counted_once_and_named(write, load, layout, empty):
    records = [LAYOUTS[layout](empty if number in (4, 8) else f"Crate {number}") for number in range(20)]
    [warning] = [one for one in load(write("a.jsonl", records), context=99).warnings if "chosen answer" not in one]
    assert warning.startswith(("Kept 2 rows (empty ", "Skipped 2 rows ("))
    assert "a.jsonl, line 5; a.jsonl, line 9." in warning


def test_a_stored_run_keeps_such_rows(write, load):
    data = load(write("a.csv", "prompt,completion\n" + "".join(f"{'q' * n},a{n}\n" for n in range(20))), data_version=5)
    assert (data.digest[:12], data.counts["num_examples"]) == ("eb4ee6fb7a51", 20)
    assert data.warnings[0].startswith("Kept 1 row (empty prompt): a.csv, line 2.")


def test_optional_fields_are_counted_in_the_summary_without_a_warning(write, load):
    records = [{"instruction": f"Crate {n}?", "input": "x" * (n % 4), "output": "yes"} for n in range(20)]
    data = load(write("a.jsonl", records))
    assert data.summary.endswith("1 held out for validation; empty input in 5 rows")
    assert data.warnings == ()


def test_a_tool_call_needs_no_text(write, load):
    call = {"role": "assistant", "content": None, "tool_calls": [{"name": "find", "arguments": {}}]}
    records = [{"messages": [*chat(f"Crate {number}?")[:1], call]} for number in range(20)]
    assert not [warning for warning in load(write("a.jsonl", records)).warnings if "empty" in warning]


def test_a_stream_counts_those_of_its_sample(write, load):
    records = [{"prompt": "", "input": "", "completion": f"Crate {number}"} for number in range(200)]
    data = load(write("a.jsonl", records), streaming=True)
    assert "(empty prompt)" in data.warnings[0]
    assert data.summary.endswith(f"; empty input in {data.counts['num_examples']} rows of the sample")
