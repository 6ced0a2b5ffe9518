"""Column flags that name a nested field."""

import io
import json

import datasets
import pandas as pd
import pytest
from PIL import Image

from isles.proto.errors import UsageError
from isles.workers.trainer.data.dataset import load_images, load_labelled_text, load_text
from isles.workers.trainer.data.settings import DataSettings

PAIRS = [{"id": number, "translation": {"en": f"{number} lamps ", "de": f"{number} Lampen"}} for number in range(200)]
FLAGS = {"prompt_column": "translation.en", "completion_column": "Translation.DE"}


def read(name, **settings):
    return load_text(DataSettings(data=name, **settings), None, 99)


@pytest.mark.long
@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.parquet", "a.csv", "flat.csv", "a.xlsx"])
def test_every_format_gives_the_examples_of_plain_columns(write, name):
    write("a.jsonl", PAIRS)
    write("a.json", json.dumps({"data": PAIRS}))
    table = pd.DataFrame(PAIRS)
    table.to_parquet("a.parquet")
    table.to_csv("a.csv", index=False)
    table.to_excel("a.xlsx", index=False)
    pd.json_normalize(PAIRS).to_csv("flat.csv", index=False)
    plain = write("plain.jsonl", [row["translation"] for row in PAIRS])
    data = read(name, **FLAGS)
    assert (data.digest, data.warnings) == (read(plain, prompt_column="en", completion_column="de").digest, ())


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
def test_a_stream_reads_nested_fields(write, name):
    write("a.jsonl", PAIRS)
    pd.DataFrame(PAIRS).to_parquet("a.parquet")
    text = read(name, streaming=True, **FLAGS).previews[0]["text"]
    assert text == "{0} lamps {0} Lampen\n".format(text.split()[0])


def test_an_index_selects_an_item_and_the_other_fields_are_named(write):
    rows = [{"question": "Who? ", "answers": {"text": ["Ann", "Bo"]}}, {"question": "Why? ", "answers": {"text": []}}]
    data = read(write("a.jsonl", rows), prompt_column="question", completion_column="answers.text.0")
    assert [preview["text"] for preview in data.previews] == ["Who? Ann\n"]
    assert "'answers.text.0' is empty or missing): a.jsonl, line 2" in data.warnings[0]
    assert "Ignored the column 'answers.text.1'" in data.warnings[1]


def test_a_misspelt_field_is_refused(write):
    with pytest.raises(UsageError, match=r"no usable train examples.*'translation\.eng' is empty or missing"):
        read(write("a.jsonl", PAIRS), **FLAGS | {"prompt_column": "translation.eng"})


def test_the_error_for_unknown_columns_names_the_fields(write):
    with pytest.raises(UsageError, match=r"columns are 'id', 'translation\.en', 'translation\.de'"):
        read(write("a.jsonl", PAIRS))


def test_only_a_lone_prompt_is_taken_for_online_data(write):
    for row, has_hint in [({"input": "a", "target": "b"}, False), ({"prompt": "a", "id": "b"}, True)]:
        with pytest.raises(UsageError, match="--prompt-column") as raised:
            read(write("a.jsonl", [row]))
        assert ("GRPO" in str(raised.value)) == has_hint


def test_a_classifier_reads_nested_texts_and_declared_classes(write):
    rows = [row | {"meta": {"class": row["id"] % 2}} for row in PAIRS]
    table = datasets.Dataset.from_list(rows).cast_column("meta", {"class": datasets.ClassLabel(names=["no", "yes"])})
    table.to_parquet("a.parquet")
    settings = DataSettings(data="a.parquet", text_column="translation.en,translation.de", label_column="meta.class")
    data = load_labelled_text(settings, None, 99)
    assert (data.previews[1]["text"], data.warnings) == ("1 lamps\n1 Lampen\nyes", ())


@pytest.mark.parametrize("source", ["pets", "a.parquet"])
def test_images_take_a_nested_label(write, source):
    rows = [{"file_name": f"{number}.png", "meta": {"kind": kind}} for number, kind in enumerate(["cat", "dog"] * 5)]
    write("pets/metadata.jsonl", rows)
    table = []
    for number, row in enumerate(rows):
        Image.new("RGB", (2, 2), number).save(file := io.BytesIO(), "PNG")
        write(f"pets/{row['file_name']}", file.getvalue())
        table.append({"image": file.getvalue(), "meta": row["meta"]})
    pd.DataFrame(table).to_parquet("a.parquet")
    data = load_images(DataSettings(data=source, label_column="meta.kind"))
    assert (data.labels, data.warnings) == (("cat", "dog"), ())
