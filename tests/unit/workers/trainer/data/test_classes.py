"""The validation rows of a classifier, class by class."""

import io
from collections import Counter

import datasets
import numpy as np
import pytest
from PIL import Image

from isles.workers.trainer.data.classes import covering, hold_out_by_class
from isles.workers.trainer.data.dataset import load_images, load_labelled_text
from isles.workers.trainer.data.settings import DataSettings


def rows_of(labels):
    return [{"text": f"thing {number}", "label": label} for number, label in enumerate(labels)]


def read(name, **settings):
    return load_labelled_text(DataSettings(data=name, **settings), None, 99)


def counts(examples):
    return Counter(label for _, label in examples)


@pytest.mark.long
@pytest.mark.parametrize("offset", range(10))
def test_a_rare_class_is_held_out_wherever_its_rows_are(write, offset):
    data = read(write("a.jsonl", rows_of(int(number % 50 == offset) for number in range(400))))
    assert (counts(data.train), counts(data.validation)) == ({"0": 373, "1": 7}, {"0": 19, "1": 1})
    assert [data.labels[index] for index in data.validation_classes] == [label for _, label in data.validation]
    assert data.warnings == ()


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ([600, 300, 100], [30, 15, 5]),
        ([30, 30, 30], [2, 1, 1]),
        ([5] * 30, [1] * 30),
        ([60_000, 40_000, 5, 4], [599, 400, 1, 0]),
        ([2, 0, 3], [0, 0, 1]),
        ([1], [0]),
    ],
)
def test_classes_are_held_out_in_proportion(sizes, expected):
    classes = np.random.default_rng(0).permutation(np.repeat(np.arange(len(sizes)), sizes))
    rows = hold_out_by_class(classes)
    assert rows == sorted(set(rows))
    assert np.bincount(classes[rows], minlength=len(sizes)).tolist() == expected


@pytest.mark.parametrize(
    ("sizes", "expected"), [([4] * 200, 40), ([2] * 100 + [1] * 200, 20), ([20] + [4] * 195, 40), ([1] * 9, 1)]
)
def test_few_shot_data_holds_out_the_usual_share(sizes, expected):
    classes = np.random.default_rng(0).permutation(np.repeat(np.arange(len(sizes)), sizes))
    held = np.bincount(classes[hold_out_by_class(classes)], minlength=len(sizes))
    assert (held.sum(), held.max()) == (expected, 1)
    assert max(sizes) == 1 or (held < sizes).all()


def test_images_are_held_out_by_class(write):
    for number, label in enumerate(["cat"] * 30 + ["dog"] * 5 + ["eel"]):
        Image.new("RGB", (2, 2), number).save(file := io.BytesIO(), "PNG")
        write(f"pets/{label}/{number}.png", file.getvalue())
    data = load_images(DataSettings(data="pets"))
    assert counts(data.validation) == {0: 1, 1: 1}
    assert [warning[:52] for warning in data.warnings] == ["Cannot validate 1 label (no validation rows): 'eel'."]


def test_classes_that_a_split_lacks_are_named(write):
    data = read(write("a.jsonl", rows_of("ab" * 5)), eval_data=write("b.jsonl", rows_of("ca" * 6)[10:]))
    assert [warning.partition(". ")[0] for warning in data.warnings] == [
        "Cannot validate 1 label (no validation rows): 'b'",
        "Cannot learn 1 label (no training rows): 'c'.",
    ]


def test_a_declared_class_without_rows_is_named(write):
    features = datasets.Features(text=datasets.Value("string"), label=datasets.ClassLabel(names=["a", "b", "c"]))
    datasets.Dataset.from_list(rows_of([0, 2] * 5), features).to_parquet("a.parquet")
    data = read("a.parquet")
    assert (data.used_labels, data.warnings) == (("a", "c"), ("Cannot learn 1 label (no training rows): 'b'.",))


def test_a_sample_gets_every_class_that_it_has_room_for():
    classes = np.array([0] * 50 + [1] * 40 + [3] * 9 + [4])
    assert covering([0, 1, 2, 3, 50], classes) == [0, 1, 50, 90, 99]
    assert covering([0, 1, 50], classes) == [0, 50, 90]
    assert covering([7, 60, 95, 99], classes) == [7, 60, 95, 99]


@pytest.mark.parametrize(("version", "expected"), [(4, [3, 21, 51, 68, 84]), (5, [9, 43, 62, 65, 93])])
def test_a_stored_run_keeps_its_validation_rows(write, version, expected):
    data = read(write("a.jsonl", rows_of(int(number % 20 == 5) for number in range(100))), data_version=version)
    assert [int(bytes(inputs["input_ids"]).split()[1]) for inputs, _ in data.validation] == expected
    assert ("Cannot validate 1 label" in " ".join(data.warnings)) == (version == 4)
