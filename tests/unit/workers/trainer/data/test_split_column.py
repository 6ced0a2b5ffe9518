"""A column that marks each row's split decides what is trained, and an ordinary column does not."""

import io

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from isles.proto.errors import UsageError
from isles.workers.trainer.data.dataset import load_images, load_labelled_text, load_records
from isles.workers.trainer.data.settings import DataSettings
from support.numbered_rows import numbers, row, trained, used

PARTS = ["train"] * 20 + ["validation"] * 6 + ["test"] * 4
TRAIN, VALIDATION = list(range(20)), list(range(20, 26))


def rows(column="split", values=PARTS):
    return [row(number, **{column: value}) for number, value in enumerate(values)]


def spelt(*names):
    return [names[["train", "validation", "test"].index(part)] for part in PARTS]


@pytest.mark.parametrize(
    ("column", "values"),
    [
        ("split", PARTS),
        (" Split", spelt("Train ", "VAL", "Test")),
        ("data_split", spelt("train_sft", "dev_matched", "test-ood")),
        ("split", spelt("", "development", "holdout")),
        ("split", spelt("fit", "val", "test")),
        ("Usage", spelt("Training", "valid", "PrivateTest")),
        ("set", spelt("training set", "dev", "test set")),
        ("meta", [{"split": part} for part in PARTS]),
    ],
)
def test_each_row_goes_to_its_split(write, load, column, values):
    data = load(write("a.jsonl", rows(column, values)))
    assert (trained(data), numbers(data.validation)) == (TRAIN, VALIDATION)
    assert data.warnings[0].startswith("Skipped 4 rows")
    assert "--split-column none" in data.warnings[0]
    for choice in ({"split_column": "none"}, {"data_version": 11}):
        assert used(load("a.jsonl", **choice)) == list(range(30))


@pytest.mark.parametrize(("column", "train", "test"), [("is_test", False, True), ("is_train", 1, 0)])
def test_a_flag_marks_test_rows(write, load, column, train, test):
    assert used(load(write("a.jsonl", rows(column, [train] * 20 + [test] * 10)))) == TRAIN


@pytest.mark.parametrize("streaming", [False, True])
@pytest.mark.parametrize(
    ("column", "values"),
    [
        ("split", ["left", "right"]),
        ("split", ["test", "control"]),
        ("split", ["train", "bus"]),
        ("split", [0, 1, 2]),
        ("split", ["train"]),
        ("split", [f"{word} the team on day {day}" for day in range(15) for word in ("train", "test")]),
        ("topic", ["training", "testing", "billing"]),
        ("topic", ["training", "development"]),
        ("environment", ["dev", "test"]),
        ("is_valid", [True, False]),
        ("input", ["train", "test"]),
    ],
)
def test_a_column_with_other_values_is_ordinary(write, load, column, values, streaming):
    data = load(write("a.jsonl", rows(column, (values * 30)[:30])), streaming=streaming)
    assert used(data) == list(range(30))


def test_a_file_of_one_split_is_read_whole(write, load):
    data = load(write("a.jsonl", rows(values=["test"] * 30)), eval_data=write("b.jsonl", [row(40, split="train")]))
    assert (trained(data), numbers(data.validation)) == (list(range(30)), [40])


def test_marks_count_across_the_files_of_a_source_and_beyond_their_first_rows(write, load):
    marked = rows(values=["train"] * 300 + ["validation"] * 6 + ["test"] * 4)
    for name, part in {"a": marked[:302], "b": marked[302:306], "c": marked[306:]}.items():
        write(f"d/{name}.jsonl", part)
    data = load("d")
    assert (trained(data), numbers(data.validation)) == (list(range(300)), list(range(300, 306)))
    assert len(data.warnings) == 1


@pytest.mark.parametrize("streaming", [False, True])
def test_validation_data_takes_its_own_marked_rows(write, load, streaming):
    others = [row(number + 30, split=part) for number, part in enumerate(PARTS)]
    data = load(write("a.jsonl", rows()), eval_data=write("b.jsonl", others), streaming=streaming)
    assert (trained(data), numbers(data.validation)) == (TRAIN, list(range(50, 56)))


def test_a_mixture_leaves_out_the_marked_validation_rows_of_any_source(write, load):
    data = load(write("a.jsonl", rows()) + "\n" + write("b.jsonl", list(map(row, [*VALIDATION, 50, 51]))))
    assert set(trained(data)) <= {*TRAIN, 50, 51}


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
def test_a_stream_trains_only_on_training_rows(write, load, name):
    marked = rows(values=["test"] * 300 + ["train"] * 600 + ["validation"] * 100)
    write("a.jsonl", marked)
    pq.write_table(pa.Table.from_pylist(marked), "a.parquet", row_group_size=100)
    assert used(load(name, streaming=True)) == list(range(300, 900))
    assert used(load(name, streaming=True, data_version=11)) == list(range(1000))


def test_unclear_marks_are_refused_with_a_remedy(write, load):
    folds = [one | {"split_1": other} for one, other in zip(rows("split_0"), reversed(PARTS), strict=True)]
    with pytest.raises(UsageError, match=r"'split_0', 'split_1' of a.jsonl all mark splits.*--split-column"):
        load(write("a.jsonl", folds))
    assert trained(load("a.jsonl", split_column="split_1")) == list(range(10, 30))
    with pytest.raises(UsageError, match="no column 'fold' with values such as train"):
        load("a.jsonl", split_column="fold")
    with pytest.raises(UsageError, match=r"as test and validation data.*--split-column none"):
        load(write("b.jsonl", rows()[20:]))


def test_the_column_is_neither_text_nor_label(write, load):
    lines = [f"<{number}> is a sentence,{'ab'[number % 2]},{part}" for number, part in enumerate(PARTS)]
    write("a.csv", "\n".join(["review,mood,type", *lines]))
    data = load_labelled_text(DataSettings(data="a.csv"), None, 100)
    assert (len(data.train), len(data.validation), data.labels) == (20, 6, ("a", "b"))
    records = load_records(DataSettings(data="a.csv"))
    assert [record["type"] for record in records.train] == ["train"] * 20
    assert (
        trained(load(write("b.jsonl", [{"body": f"<{n}> a", "split": part} for n, part in enumerate(PARTS)]))) == TRAIN
    )


@pytest.mark.parametrize("header", ["id,review,phase", "id,review,label"])
def test_classes_may_be_called_training_and_testing(write, header):
    lines = [f"{number},Sentence number {number},{part}" for number, part in enumerate(PARTS)]
    data = load_labelled_text(DataSettings(data=write("a.csv", "\n".join([header, *lines]))), None, 100)
    assert (data.labels, len(data.train) + len(data.validation)) == (("test", "train", "validation"), 30)


@pytest.mark.parametrize("source", ["d", "a.parquet"])
def test_a_table_of_images_marks_their_splits(write, source):
    table = []
    for shade, part in enumerate(PARTS):
        Image.new("L", (2, 2), shade).save(file := io.BytesIO(), "PNG")
        write(f"d/{shade}.png", file.getvalue())
        table.append({"image": file.getvalue(), "label": "ab"[shade % 2], "split": part})
    write("d/metadata.jsonl", [one | {"image": f"{shade}.png"} for shade, one in enumerate(table)])
    pq.write_table(pa.Table.from_pylist(table), "a.parquet")
    data = load_images(DataSettings(data=source))
    shades = [sorted(image.getpixel((0, 0))[0] for image, _ in part) for part in (data.train, data.validation)]
    assert shades == [TRAIN, VALIDATION]
    assert [warning[:14] for warning in data.warnings] == ["Skipped 4 rows"]


@pytest.mark.parametrize("streaming", [False, True])
@pytest.mark.parametrize(("column", "others"), [("set", ["trian"]), ("partition", ["extra"] * 20)])
def test_other_values_beside_the_marks_let_no_test_row_through(write, load, column, others, streaming):
    data = load(write("a.jsonl", rows(column, others + ["train"] * 20 + ["test"] * 10)), streaming=streaming)
    assert used(data) == list(range(len(others) + 20))


def test_only_the_last_rows_have_the_column(write, load):
    marked = [row(number, split="test") for number in range(150, 160)]
    assert used(load(write("a.jsonl", [*map(row, range(150)), *marked]))) == list(range(150))


@pytest.mark.parametrize(("column", "train", "test"), [("set", "train", "test"), ("is_test", False, True)])
def test_a_stream_fetches_the_marks_of_short_rows(load, column, train, test):
    pq.write_table(pa.Table.from_pylist(rows(column, [train] * 20 + [test] * 10)), "a.parquet")
    assert used(load("a.parquet", streaming=True)) == TRAIN
