"""Files as spreadsheets, pandas and other trainers write them give the same examples as clean ones."""

import datetime as dt
import gzip
import json
import zipfile
from pathlib import Path

import openpyxl
import pyarrow as pa
import pytest
from pyarrow import feather

from isles.proto.errors import UsageError
from isles.workers.trainer.data.formats import workbooks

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
    data = load(write(name, FORMS[name]))
    assert data.digest == reference
    assert len(data.warnings) == name.startswith("windows")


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


def test_a_guessed_encoding_is_reported_with_a_word_from_anywhere_in_the_file(write, load):
    data = load(write("a.csv", ("text\n" + ("a" * 999 + "\n") * 1100 + "une crème\n").encode("cp1252")))
    assert data.warnings[0].startswith(
        "Guessed the encoding Windows-1252 for 1 file (not UTF-8): a.csv, which has 'crème'"
    )


@pytest.mark.parametrize(
    "content",
    [
        "Где мой заказ".encode("cp1251"),
        "我的订单在哪里".encode("gbk"),
        "注文はどこですか".encode("shift_jis"),
        "crème\n".encode() + "café".encode("cp1252"),
    ],
)
def test_other_and_mixed_encodings_are_not_guessed(content, write, load):
    with pytest.raises(UsageError, match=r"a.csv, line \d: byte .* is not UTF-8.*Save it as UTF-8"):
        load(write("a.csv", b"text\n" + content))


def test_a_workbook_reports_the_sheets_that_it_skips(reference, write, load):
    header = ("Question", "Answer")
    rows = [["Export of May"], [], (None, *header), (0, *PAIRS[0]), [], (1, *PAIRS[1])]
    workbook(Notes=[["Made in", "May"]], Old=[header, ("a", "b")], Data=rows, Test=[header, ("c", "d")])
    data = load("a.xlsx")
    assert data.digest == reference
    expected = ["sheet 'Notes' with 'Made in', 'May'", "(hidden): a.xlsx, sheet 'Old'", "'Data', row 1", "sheet 'Test'"]
    assert [text in warning for text, warning in zip(expected, data.warnings, strict=True)] == [True] * 4
    write("d/a.xlsx", Path("a.xlsx").read_bytes())
    write("d/~$a.xlsx", "lock")
    assert load("d").digest == reference


def test_the_cells_of_a_workbook_become_text(load):
    cells = [4, 0.1 + 0.2, dt.date(2024, 5, 1), False, "a_x000D_\nb", "=1+1", "#N/A"]
    data = load(
        workbook(Data=[("question", "answer", "label"), *(("Q", cell, True) for cell in cells), ("Q", "x", False)])
    )
    assert answers(data) == ["4", "0.3", "2024-05-01", "FALSE", "a\nb"]
    expected = ["no stored result", "formula error", "marks the answer as bad", "share their question"]
    assert [text in warning for text, warning in zip(expected, data.warnings, strict=True)] == [True] * 4


def test_the_unpacked_size_of_a_workbook_is_bounded(load, monkeypatch):
    monkeypatch.setattr(workbooks, "UNPACKED_BYTES_MAX", 1 << 20)
    with zipfile.ZipFile(workbook(Data=[["text"], ["a"]]), "a", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("xl/sharedStrings2.xml", bytes(3 << 20))
    with pytest.raises(UsageError, match=r"unpacks to 3 MiB, more than the limit of 1 MiB.*CSV"):
        load("a.xlsx")


UNSUPPORTED = {
    "a.xls": (b"\xd0\xcf\x11\xe0\0", "save it as .xlsx or CSV"),
    "a.pdf": ("%PDF", "save its text as .txt"),
    "d/a.zip": (b"PK\3\4\0", "unpack it"),
    "a.xlsx": (b"\xd0\xcf\x11\xe0\0", "encrypted or not in the .xlsx format"),
    "workbook.csv": (b"PK\3\4\0", "is a workbook or an archive"),
    "lfs.txt": ("version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
    "prompts.jsonl": ([{"prompt": CHATS[0][:1]}], "a prompt but no answer"),
    "steps.jsonl": ([{"prompt": "Q", "completions": ["a"], "labels": [False]}], "for reward models"),
    "segments.jsonl": ([{"segments": [{"label": False, "text": "a"}]}], "pass input_ids and labels"),
    "segments.json": ([{"segments": [{"label": False, "text": "a"}]}], "pass input_ids and labels"),
    "reply-apart.jsonl": ([{"messages": CHATS[0][:1], "response": "A"}], "--completion-column response"),
    "no-role.jsonl": ([{"conversation": [{"human": "Q", "assistant": "A"}]}], "a message has no role"),
    "misspelt.jsonl": ([{"prompt": [{"role": "usr", "content": "Q"}], "completion": "A"}], "unknown role 'usr'"),
    "misspelt-list.jsonl": ([[{"role": "usr", "content": "Q"}, CHATS[0][1]]], "unknown role 'usr'"),
    "no-content.jsonl": ([{"prompt": [{"role": "user"}], "completion": "A"}], "a message has no content"),
    "single.jsonl": (CHATS[0], "a single message"),
}


@pytest.mark.parametrize("name", UNSUPPORTED)
def test_unsupported_data_gets_its_cause_and_remedy(name, write, load):
    content, message = UNSUPPORTED[name]
    with pytest.raises(UsageError, match=message):
        load(write(name, content).partition("/")[0])
