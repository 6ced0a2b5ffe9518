"""JSON that maps IDs to records, and tables in a foreign dialect. A stored run keeps its examples."""

import json

import pytest

from isles.proto.errors import UsageError

RECORDS = {
    str(70_000 + number): {"question": f"Box {number}?", "answer": f"Shelf {number % 9}."} for number in range(60)
}
ARTICLE = "Wien – Der Rechner, der Verträge prüft, ist da. " * 3
ARTICLES = f"""Wirtschaft;{ARTICLE}\nWeb;'Ein "Video"; neu, bunt'\nSport;Ein Tor\nWeb;Eins, zwei, drei\n"""


@pytest.mark.parametrize("indent", [None, 2])
def test_an_object_of_records_is_read_like_their_array(write, load, indent):
    keyed = load(write("keyed.json", json.dumps(RECORDS, indent=indent)))
    listed = load(write("listed.json", json.dumps(list(RECORDS.values()))))
    assert [ids.tolist() for ids, _ in keyed.train] == [ids.tolist() for ids, _ in listed.train]
    assert load("keyed.json", streaming=True).previews
    with pytest.raises(UsageError, match="The columns are '70000"):
        load("keyed.json", data_version=12)


def test_an_error_names_the_columns_of_the_records_and_not_their_ids(write, load):
    records = {key: {"QUESTION": "Why?", "LONG_ANSWER": "Because.", "final_decision": "yes"} for key in RECORDS}
    with pytest.raises(UsageError, match=r"record 1: .* 'QUESTION', 'LONG_ANSWER', 'final_decision';"):
        load(write("a.json", json.dumps(records)))


def test_a_record_whose_fields_are_objects_stays_one_record(write, load):
    for number in range(9):
        write(f"pairs/{number}.json", json.dumps({"en": {"text": f"Cat {number}"}, "de": {"text": "Katze"}}))
    data = load("pairs", prompt_column="en.text", completion_column="de.text")
    assert data.previews[0]["text"].endswith("Katze\n")


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (ARTICLES, r"has no header row, and encloses cells in single quotes.*sep=';', quotechar=\"'\", names="),
        (ARTICLES.replace("; neu", ""), r"has no header row\. .*sep=';', names=\[\.\.\.2 "),
        ("label;text\n" + ARTICLES, r"line 3: expected 2 cells but found 3\. The file encloses cells in single quotes"),
    ],
    ids=["as published", "without quotes", "with a header"],
)
def test_a_table_in_another_dialect_is_refused_with_its_cause(write, load, text, cause):
    with pytest.raises(UsageError, match=cause):
        load(write("a.csv", text))
