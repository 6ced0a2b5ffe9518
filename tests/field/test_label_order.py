"""A site whose model numbers the labels in another way than the run's is told so at the join."""

import pytest
import torch
from torch import nn
from transformers import BertConfig

from isles import Budget, Learner
from isles.proto.errors import ManifestMismatchError
from isles.proto.observability.logs import ListLogger
from isles.proto.run.record import LABELS_CHARACTERS_MAX
from isles.workers.learner.comm.labels import stated_labels

LABELS = ["benign", "malignant"]


def classifier(labels, num_outputs=0):
    """The config is on an inner module, as under DDP, PEFT or Lightning."""
    inner = nn.ModuleDict({"body": nn.Linear(3, 4), "head": nn.Linear(4, num_outputs or len(labels) or 2)})
    inner.config = BertConfig(id2label=dict(enumerate(labels))) if labels else BertConfig()
    return nn.ModuleDict({"inner": inner})


def join(address, name, labels, num_outputs=0, **options):
    model, log = classifier(labels, num_outputs), ListLogger()
    options = {"budget": Budget(tokens=100), "private_data": True, "checkpoint_dir": None, "log": log} | options
    with Learner(model, torch.optim.SGD(model.parameters()), broker=address, learner=name, **options):
        return log.events()


@pytest.mark.long
@pytest.mark.parametrize("local_tensors", [[], ["*.body"]])
def test_other_labels_are_refused_with_the_first_difference(address, local_tensors):
    join(address, "north", LABELS, local_tensors=local_tensors)
    assert "labels.unchecked" not in join(address, "east", LABELS, local_tensors=local_tensors)
    for labels, text in [
        (LABELS[::-1], "label 0 is 'malignant' here and 'benign' in the run"),
        (["benign", "unclear"], "label 1 is 'unclear' here"),
        (["benign"], "label 1 is absent here"),
    ]:
        with pytest.raises(ManifestMismatchError, match=f"{text}.*order: 'benign', 'malignant'"):
            join(address, "south", labels, local_tensors=local_tensors)


def test_a_local_head_has_its_own_labels(address):
    join(address, "north", LABELS, local_tensors=["*.head"])
    assert "labels.unchecked" not in join(address, "south", ["a", "b", "c"], local_tensors=["*.head"])


@pytest.mark.long
@pytest.mark.parametrize(("first", "second"), [(LABELS, []), ([], LABELS)])
def test_a_new_site_is_refused_if_only_one_side_names_its_labels(address, first, second):
    join(address, "north", first)
    with pytest.raises(ManifestMismatchError, match="names none"):
        join(address, "south", second)


@pytest.mark.long
@pytest.mark.parametrize(("first", "second"), [(LABELS, []), ([], LABELS)])
def test_a_site_that_resumes_is_only_warned_of_that(address, tmp_path, first, second):
    join(address, "north", first, checkpoint_dir=tmp_path / "north")
    assert "labels.unchecked" in join(address, "north", second, checkpoint_dir=tmp_path / "north")


def test_the_labels_of_a_head_with_one_logit_are_compared_beside_local_tensors(address):
    join(address, "north", LABELS, 1, local_tensors=["*.body"])
    with pytest.raises(ManifestMismatchError, match="label 0 is 'malignant' here"):
        join(address, "south", LABELS[::-1], 1, local_tensors=["*.body"])


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("id2label", LABELS),
        ("id2label", {"10": "malignant", "9": "benign"}),
        ("config", {"id2label": {0: "LABEL_0", 1: "LABEL_1"}, "label2id": {"malignant": 1, "benign": 0}}),
    ],
)
def test_any_module_can_state_its_labels(name, value):
    setattr(model := nn.Linear(2, 2), name, value)
    assert stated_labels(model) == "benign\nmalignant"


def test_a_list_that_is_too_long_for_the_record_is_still_compared_to_its_end():
    names = [f"class {number}" for number in range(10_000)]
    first, second = (stated_labels(classifier([*names, last])) for last in "ab")
    assert first != second
    assert len(first) == LABELS_CHARACTERS_MAX
