"""The order of two texts follows the meaning of their columns, and never the alphabet."""

import pytest

from isles.proto.errors import UsageError
from isles.workers.trainer.data.dataset import load_labelled_text
from isles.workers.trainer.data.settings import DataSettings


@pytest.fixture
def first_column(write):
    def first_column(header, name="a.jsonl", **settings):
        columns = header.split(",")
        rows = [
            {key: str(number % 2) if key == "label" else f"{key} says that there are {number} jars." for key in columns}
            for number in range(20)
        ]
        write(name, rows if name == "a.jsonl" else "\n".join([header, *(",".join(row.values()) for row in rows)]))
        return load_labelled_text(DataSettings(data=name, **settings), None, 100).previews[0]["text"].split()[0]

    return first_column


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv"])
@pytest.mark.parametrize(
    ("header", "first"),
    [
        ("hypothesis,label,premise", "premise"),
        ("premise,hypothesis,label", "premise"),
        ("doc_text,label,query_text", "query_text"),
        ("answer,label,question", "question"),
        ("label,question,sentence", "question"),
        ("label,sentence1,sentence2", "sentence1"),
        ("text_b,text_a,label", "text_a"),
        ("title,body,label", "title"),
        ("document,summary,label", "document"),
    ],
)
def test_names_decide_and_else_the_order_of_the_file(first_column, header, first, name):
    assert first_column(header, name) == first


@pytest.mark.parametrize(("header", "name"), [("body,label,title", "a.csv"), ("label,reply,topic", "a.jsonl")])
def test_sorted_columns_without_a_known_meaning_need_a_choice(first_column, header, name):
    one, other = header.replace("label,", "").split(",")
    with pytest.raises(UsageError, match=f"--text-column {one},{other} or --text-column {other},{one}"):
        first_column(header, name)
    assert first_column(header, name, text_column=f"{other},{one}") == other


def test_a_header_may_be_in_alphabetical_order_by_chance(first_column):
    assert first_column("abstract,claim,label", "a.csv") == "abstract"


def test_a_stored_run_keeps_its_order(first_column):
    assert first_column("hypothesis,label,premise", data_version=11) == "hypothesis"
