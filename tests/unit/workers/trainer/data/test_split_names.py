"""Files whose names mark a split are told from those whose names only contain such a word."""

import pytest

from isles.workers.trainer.data.sources import hub_splits
from support.numbered_rows import numbers, row, trained, used


def folder(write, names):
    for number, name in enumerate(names):
        write(f"d/{name}.jsonl", [row(10 * number + offset) for offset in range(10)])
    return "d"


@pytest.mark.parametrize(
    "names",
    [
        "Notes-TrainingSet Notes-TestSet-1-Chat",
        "trainData testData",
        "TRAINSET TESTSET",
        "reviews ReviewsTestSet",
        "reviews testdata",
        "reviews holdout",
        "train held_out",
        "train Hold-Out",
        "train train_holdout",
        "train finalTest",
        "train TestFinal",
        "train devtest",
        "train testb",
        "trn tst",
        "xtrain xtest",
        "drugsTrain_raw drugsTest_raw",
        "TrainSet/a TestSet/a",
        "TestData/train TestData/test",
        "train_holdout test",
    ],
)
def test_a_test_file_is_not_trained_on(write, load, names):
    data = load(folder(write, names.split()))
    assert used(data) == list(range(10))
    assert "does not use the test split" in data.warnings[0]


@pytest.mark.parametrize("streaming", [False, True])
@pytest.mark.parametrize(
    "names", ["TrainingSet ValidationSet", "a devset", "train evaluation", "train myValidation", "a development_set"]
)
def test_a_validation_file_is_validated_on(write, load, names, streaming):
    data = load(folder(write, names.split()), streaming=streaming)
    assert (trained(data), numbers(data.validation)) == (list(range(10)), list(range(10, 20)))


@pytest.mark.parametrize(
    "names",
    [
        "train latest contest LatestData ContestSet Testament protests attestation",
        "train DevOps WebDev devices valves Validators evaluations BloodTestResults threshold_output",
        "visits BloodTestData SpeedTest BulletTrain course_evaluation development_data",
        "training development evaluation marketing",
        "constraints contests restraint trainers testers trains tests",
    ],
)
def test_a_name_that_only_contains_a_split_word_is_ordinary(write, load, names):
    data = load(folder(write, names.split()))
    assert (used(data), data.warnings) == (list(range(10 * len(names.split()))), ())


def test_source_code_and_documents_keep_their_files(write, load):
    for number, name in enumerate(["train.py", "ParserTest.java", "testdata/a.go", "evaluation.py"]):
        write(f"code/{name}", f"<{number}> " * 5)
    for number, name in enumerate(["a", "b", "c", "TestSet design", "the_holdout"]):
        write(f"notes/{name}.txt", f"<{number}> " * 5)
    assert [load(name).counts["num_skipped_files"] for name in ("code", "notes")] == [0, 0]


def test_a_stored_run_keeps_its_files(write, load):
    assert used(load(folder(write, ["TrainingSet", "TestSet"]), data_version=11)) == list(range(20))


def test_the_files_of_a_hub_dataset_without_splits_are_divided_by_name():
    class Hub(list):
        def splits(self):
            return {"train": self}

    files, declared = Hub(["a/TrainingSet.csv", "a/TestSet.csv"]), Hub(["train.csv", "test.csv"])
    assert hub_splits(files, 12) == {"train": files[:1], "test": files[1:]}
    assert (hub_splits(files, 11), hub_splits(declared, 12)) == ({"train": files}, {"train": declared})


def test_a_sheet_of_test_data_is_not_read_first(load):
    from openpyxl import Workbook

    book = Workbook()
    for number, sheet in enumerate([book.create_sheet("Test set"), book.create_sheet("Training set")]):
        for cells in (["prompt", "completion"], [f"<{number}>", "ok"]):
            sheet.append(cells)
    book.save("a.xlsx")
    assert [trained(load("a.xlsx", data_version=version)) for version in (12, 11)] == [[1], [0]]
