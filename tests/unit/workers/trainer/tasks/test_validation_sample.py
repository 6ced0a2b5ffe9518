"""The rows that a validation covers."""

import pytest
import torch

from isles.workers.trainer.data.mixing.mixture import Selection
from isles.workers.trainer.tasks.discovery import load_task
from support.text_classifiers import save_classifier

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("version", "accuracy"), [(3, 1.0), (4, pytest.approx(0.5, abs=0.1))])
def test_alternating_labels_are_both_sampled_except_in_a_stored_run(tmp_path, version, accuracy):
    (path := tmp_path / "a.csv").write_text("text,label\n" + "cat,no\nred,yes\n" * 100)
    sources = {"model": save_classifier(tmp_path / "base"), "data": str(path), "eval_data": str(path)}
    task = load_task("hf", sources | {"data_version": version, "validation_windows": 100})
    model = task.build_model(1).eval()
    model.classifier.bias.data = torch.tensor([9.0, -9.0])
    assert task.needs_whole_validation == (version == 4)
    with task.whole_validation():
        assert (task.validation_metrics(model)["accuracy"], task.num_validated) == (0.5, 200)
    assert (task.validation_metrics(model)["accuracy"], task.num_validated) == (accuracy, 100)


def validated(folder, *sources, **settings):
    """The digest of a validation of the built-in GPT on files of numbered rows."""
    paths = [folder / f"{hash(tuple(numbers))}.csv" for numbers in sources]
    for path, numbers in zip(paths, sources, strict=True):
        path.write_text("prompt,completion\n" + "".join(f"q{number:03},yes\n" for number in numbers))
    small = {"layers": 1, "width": 16, "heads": 1, "validation_windows": 4}
    task = load_task("gpt", small | {"data": "\n".join(map(str, paths))} | settings)
    task.validation_loss(task.build_model(0))
    return task.validation_digest


@pytest.mark.parametrize("sources", [[range(200)], [range(200), range(200, 300)]])
def test_the_digest_changes_only_with_the_validated_examples(tmp_path, sources):
    first = validated(tmp_path, *sources)
    assert validated(tmp_path, *(rows[::-1] for rows in sources), batch_size=3, width=32) == first
    assert validated(tmp_path, *sources, validation_windows=5) != first
    assert validated(tmp_path, range(500, 700)) != first


def test_the_built_in_corpus_has_a_digest(tmp_path):
    assert validated(tmp_path) == validated(tmp_path, width=32) != validated(tmp_path, context=32)


def test_the_sample_of_a_source_never_changes():
    assert list(Selection([range(100)], [5])) == [0, 20, 40, 60, 80]
    assert list(Selection([range(100)], [5], is_random=True)) == [11, 43, 81, 50, 99]
