"""Files as spreadsheets, pandas and other trainers write them give the same examples as clean ones."""

import gzip
import json
from pathlib import Path

import openpyxl
import pyarrow as pa
import pytest
from pyarrow import feather

from isles.proto.errors import UsageError

PAIRS = [("Café, s'il vous plaît?", '£3 “net”\nor "4"'), ("Bay?", "007")]
CHATS = [[{"role": "user", "content": ask}, {"role": "assistant", "content": answer}] for ask, answer in PAIRS]


def quoted(*rows):
    return "".join(",".join('"' + cell.replace('"', '""') + '"' for cell in row) + "\r\n" for row in rows)


def rewritten(change):
    return [{"messages": [change(**message) for message in chat]} for chat in CHATS]


def workbook(name="a.xlsx", **sheets):
    book = openpyxl.Workbook()
    for title, rows in sheets.items():
        sheet = book.create_sheet(title)
        sheet.sheet_state = "hidden" if title == "Old" else "visible"
        for row in rows:
            sheet.append(row)
    book.save(name)
    return name


def answers(data):
    return [part["text"].strip() for record in data.previews for part in record["parts"] if part["trained"]]


@pytest.fixture
def reference(write, load):
    return load(write("reference.jsonl", [{"messages": chat} for chat in CHATS])).digest


FORMS = {
    "lists.jsonl": CHATS,
    "lists.json": json.dumps(CHATS, indent=1),
    "lists.txt": CHATS,
    "value-parts.jsonl": rewritten(
        lambda role, content: {"role": role, "content": [{"type": "text", "value": content}]}
    ),
    "text-field.jsonl": rewritten(lambda role, content: {"role": role.replace("user", "prompter"), "text": content}),
    "other-name.jsonl": [{"id": 1, "dialogue": chat} for chat in CHATS],
    "question.csv": quoted(("Question", "Answer"), *PAIRS),
    "input.jsonl": [{"input": ask, "output": answer} for ask, answer in PAIRS],
    "query.json": json.dumps({"data": [{"query": ask, "response": answer} for ask, answer in PAIRS]}),
    "windows.csv": quoted(("question", "answer"), *PAIRS).encode("cp1252"),
    "windows.csv.gz": gzip.compress(quoted(("question", "answer"), *PAIRS).encode("cp1252")),
    "python-cell.csv": quoted(["messages"], *([repr(chat)] for chat in CHATS)),
    "json-cell.csv": quoted(["text"], *([json.dumps(chat)] for chat in CHATS)),
    "request-cell.csv": quoted(["messages"], *([json.dumps({"messages": chat})] for chat in CHATS)),
    "two-cells.csv": quoted(("prompt", "completion"), *((repr(chat[:1]), repr(chat[1:])) for chat in CHATS)),
}


@pytest.mark.parametrize("name", FORMS)
def test_every_form_of_a_chat_gives_the_same_examples(name, reference, write, load):
    data = load(write(name, FORMS[name]), encoding="windows.*=cp1252")
    assert data.digest == reference
    assert not data.warnings


def test_chats_that_datasets_wrote_to_csv(datasets, write, load):
    calls = [{"name": "now", "arguments": '{"a": "array(1) } {"}'}] * 2
    chats = [{"messages": [chat[0], {**chat[1], "tool_calls": calls}]} for chat in CHATS]
    datasets.Dataset.from_list(chats).to_csv("a.csv")
    assert load("a.csv").digest == load(write("a.jsonl", chats)).digest


def test_a_cell_is_never_run_as_code(write, load):
    write("a.csv", quoted(["messages"], ["[{'role': 'user', 'content': open('made', 'w')}]"], ["User: Hi"]))
    with pytest.raises(UsageError, match=r"2 rows \(the chat is not a list of messages.*--text-column"):
        load("a.csv")
    assert not Path("made").exists()


def test_a_list_of_messages_that_is_too_long_is_one_skipped_row(write, load):
    data = load(write("a.jsonl", [CHATS[1] * 600, CHATS[1]]))
    assert (answers(data), data.counts["num_skipped_rows"]) == (["007"], 1)


@pytest.mark.parametrize("output", [{"city": "Zürich", "n": None}, [{"type": "PER", "text": "Ann"}], ["a", "b"], []])
@pytest.mark.parametrize("columns", [("instruction", "output"), ("prompt", "completion")])
def test_an_object_is_trained_as_json(columns, output, write, load):
    data = load(write("a.jsonl", [dict(zip(columns, ("Q", output), strict=True))]))
    assert answers(data) == [json.dumps(output, ensure_ascii=False)]
    assert "as JSON text" in data.warnings[0]


def test_an_empty_cell_does_not_select_another_column(write, load):
    data = load(write("a.csv", "problem,input,solution,answer\nQ,,long,4\nQ,,,5\n,I,long,6\n"))
    assert answers(data) == ["long"]
    assert all(text in " ".join(data.warnings) for text in ("empty solution", "empty problem", "column 'answer'"))


@pytest.mark.parametrize("name", ["a.arrow", "a.feather"])
def test_the_arrow_file_format(name, reference, write, load):
    feather.write_feather(pa.table({"messages": CHATS}), name, chunksize=1)
    packed = write(f"d/{name}.gz", gzip.compress(Path(name).read_bytes()))
    assert load(name).digest == load(packed).digest == load("d").digest == reference
