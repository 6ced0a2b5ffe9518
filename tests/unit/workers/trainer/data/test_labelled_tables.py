"""Quoting, labels and text columns of tables, and what runs of data version 3 keep."""

import csv
import gzip
import io
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from isles.proto.errors import UsageError
from isles.workers.trainer.data.dataset import load_labelled_text
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.records.labels import image_label
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.tables import table_rows

REVIEW = "The parcel {} came late and the box was torn"
STRAY = ["a", '"never closed', "b", 'it measures 15"', "c"]


def read(name, **settings):
    return load_labelled_text(DataSettings(data=name, **settings), None, 999)


def texts_of(name, **settings):
    rows = table_rows(Path(name), DataSettings(**settings), notes := Notes())
    return [row["text"] for _, row in rows], " ".join(notes.sentences())


def plain(texts, delimiter="\t"):
    return f"text{delimiter}label\n" + "".join(f"{text}{delimiter}1\n" for text in texts)


def quoted(rows, **options):
    csv.writer(text := io.StringIO(), **options).writerows(rows)
    return text.getvalue()


def labelled(labels):
    return [{"text": REVIEW.format(number), "label": label} for number, label in enumerate(labels * 5)]


@pytest.mark.parametrize(
    "encode", [str.encode, lambda text: gzip.compress(text.replace("\n", "\r\n").encode("utf-16"))]
)
@pytest.mark.parametrize("special", [STRAY, ['"Yes," she said.'], ['"open', "b"], ['"Whole"', 'a "word" here']])
def test_tsv_without_quoting_reads_whole(write, special, encode):
    texts = ["first"] * 100 + special
    found, warnings = texts_of(
        write("a.tsv", encode(plain(texts))), encoding="utf-8" if encode is str.encode else "utf-16"
    )
    assert found == texts
    assert ("line 103" in warnings) == (special is STRAY)


@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
@pytest.mark.parametrize("delimiter", "\t,")
@pytest.mark.parametrize("text", ['"Yes," she said.', "Hi, Ann\nthanks", "a\tb", '15"', '"'])
def test_quoted_tables_read_as_they_were_written(write, text, delimiter, quoting):
    content = quoted([("text", "label"), (text, 1), ("b", 0)], delimiter=delimiter, quoting=quoting)
    assert texts_of(write("a.tsv", content)) == ([text, "b"], "")


def test_joined_rows_are_reported(write):
    assert "Joined several lines in 1 row" in texts_of(write("a.csv", plain(STRAY, ",")))[1]


@pytest.mark.parametrize("delimiter", ",;|\t")
@pytest.mark.parametrize(("first", "last"), [(10, 40), (10, 11), (0, 59)])
@pytest.mark.parametrize("marks", [('"Never closed', 'It measures 15"'), ('"', '"')])
@pytest.mark.parametrize(
    ("header", "row"),
    [
        ("text", "{}"),
        ("text,label", "{},1"),
        ("label,text", "1,{}"),
        ("text,label", "{}, 1"),
        ("label, text", "1, {}"),
        ("text,label,note", "{},1,"),
        ("text,label,,", "{},1,,"),
        ("id,text,label,note,more", "7,{},, a,b"),
    ],
)
def test_stray_marks_never_join_rows_silently(write, header, row, marks, first, last, delimiter):
    special = {20: 'She wrote ""yes"" there', first: marks[0], last: marks[1]}
    lines = [row.format(special.get(number, f"Sentence {number}")) for number in range(60)]
    texts, warnings = texts_of(write("a.csv", "\n".join([header, *lines, ""]).replace(",", delimiter)))
    assert len(texts) == 60 or f"a.csv, line {first + 2}" in warnings


@pytest.mark.parametrize("columns", [("text",), ("text", "label"), ("label", "text"), ("id", "text", "label")])
@pytest.mark.parametrize("text", ["Dear Ann,\nthanks", "One, two\n\nthree, four", "a\n1,000\nb", 'Say "hi"\nand go'])
def test_real_cells_of_several_lines_read_without_a_warning(write, columns, text):
    texts = [text, "Short, and plain"] * 10
    rows = [[cell if name == "text" else 1 for name in columns] for cell in texts]
    assert texts_of(write("a.csv", quoted([columns, *rows]))) == (texts, "")


def test_a_broken_line_of_plain_tsv_is_named(write):
    with pytest.raises(UsageError, match="line 4: expected 2 cells but found 3"):
        texts_of(write("a.tsv", plain(['"Yes," she said.', "a", "b\tc"])))


@pytest.mark.parametrize("cell", ["['a', 'b']", '["a"]', "[0, 2]", "[0 2]", "[]", "('a',)", "{1, 2}", "[a, b]"])
def test_a_list_of_labels_is_refused(write, cell):
    with pytest.raises(UsageError, match="line 2 has a list of labels"):
        read(write("a.csv", quoted([("text", "label"), ("a b", cell)])))


@pytest.mark.parametrize("name", ["a.csv", "a.jsonl", "a.parquet"])
@pytest.mark.parametrize(
    ("labels", "classes", "warning"),
    [
        ([-1, 0, 1, 2], ("0", "1", "2"), "Skipped 5 rows ('-1' means"),
        (["-", "a", "b"], ("a", "b"), "Skipped 5 rows ('-' means"),
        (["NA", "0", "1"], ("0", "1"), "Skipped 5 rows ('NA' means"),
        ([-1, 0, 1], ("-1", "0", "1"), "Kept 1 label (may mean"),
        (["+", "-"], ("+", "-"), "Kept 1 label (may mean"),
        (["EU", "NA"], ("EU", "NA"), "Kept 1 label (may mean"),
        (["a", "a|b", "b"], ("a", "a|b", "b"), "Kept 1 label (looks like a list"),
        (["0", "1", "todo"], ("0", "1", "todo"), "Kept 1 label (may mean"),
        (["#REF!", "a"], ("#REF!", "a"), "Kept 1 label (may mean"),
        (["A", "\uff21"], ("A", "\uff21"), "Kept 1 label (differs from another only in case or width"),
        (["0", "1", "\uff11", "\u0660", "\uff11\uff0e\uff10"], ("0", "1"), ""),
        ([-1, 1], ("-1", "1"), ""),
        ([-2, -1, 0, 1, 2], ("-2", "-1", "0", "1", "2"), ""),
        (["(0, 5]", "[18-25]", "[POS]"], ("(0, 5]", "[18-25]", "[POS]"), ""),
    ],
)
def test_all_formats_have_the_same_classes(write, name, labels, classes, warning):
    rows = labelled(labels)
    write("a.jsonl", rows)
    write("a.csv", quoted([rows[0], *(row.values() for row in rows)]))
    pq.write_table(pa.Table.from_pylist(rows), "a.parquet")
    data = read(name)
    assert data.labels == classes
    assert [found[: len(warning)] for found in data.warnings] == ([warning] if warning else [])


def test_a_test_split_with_hidden_labels_is_refused(write):
    with pytest.raises(UsageError, match=r"no usable validation examples.*'-1'"):
        read(write("a.jsonl", labelled([0, 1])), eval_data=write("b.jsonl", labelled([-1])))


def test_an_image_has_the_same_label_in_any_format():
    assert set(map(image_label, [2, 2.0, "2.0", "\uff12", [2], "[2]"])) == {"2"}
    assert set(map(image_label, [None, -1, "-1.0", "nan", [1, 2], "[1, 2]", "[1 2]"])) == {""}


def two_columns(write, first, second):
    rows = [(first.format(number), second.format(number), number % 2) for number in range(10, 30)]
    return write("a.csv", quoted([("first", "second", "label"), *rows]))


@pytest.mark.parametrize(
    "other", ["Ann Lee{}", "{} May 2021", "Mon Apr {} 22:19:45 PDT 2009", "2021年5月{}日", "ab-{}"]
)
@pytest.mark.parametrize("text", [REVIEW, "包裹来得很晚而且箱子破了{}", "พัสดุมาถึงช้ามากและกล่องก็ขาด{}"])
def test_names_dates_and_ids_are_no_text(write, other, text):
    assert read(two_columns(write, other, text)).previews[0]["text"] == f"{text.format(10)}\n0"


@pytest.mark.parametrize("cells", [("ann lee{}", REVIEW), ("Ann Lee{}", "Good Value{}"), ("ab-{}", "{} May 2021")])
def test_two_plausible_readings_need_a_flag(write, cells):
    with pytest.raises(UsageError, match="--text-column FIRST,SECOND"):
        read(two_columns(write, *cells))
    assert read("a.csv", text_column="first,second").layout == "labelled pairs"


def test_repeated_prompts_are_no_labels(write):
    rows = [{"prompt": f"Describe {number % 3}", "completion": REVIEW.format(number)} for number in range(12)]
    with pytest.raises(UsageError, match="which holds the labels"):
        read(write("a.jsonl", rows))


def test_a_question_and_a_passage_are_a_pair(write):
    assert read(two_columns(write, "Did parcel {} come on time?", REVIEW + " again" * 40)).layout == "labelled pairs"


def test_a_stored_run_keeps_its_examples(write):
    assert len(texts_of(write("a.tsv", plain(STRAY)), data_version=3)[0]) == 3
    assert read(write("a.jsonl", labelled(["-1", "[1, 2]", "a"])), data_version=3).labels == ("-1", "[1, 2]", "a")
    assert read(two_columns(write, "Ann Lee{}", REVIEW), data_version=3).layout == "labelled pairs"
    assert len(read(write("a.jsonl", labelled(["1", "\uff11"])), data_version=4).labels) == 2
