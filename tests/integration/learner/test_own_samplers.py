"""A script's own batch sampler keeps its property on leased examples, and a loss's parameters are synchronised."""

import os
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, islice

import pytest
import torch
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, WeightedRandomSampler

from isles import Budget
from isles.integrations import LeasedSampler
from isles.proto.errors import UsageError
from isles.workers.integrations.loss_parameters import with_loss_parameters
from isles.workers.learner.data import batch_rules

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:::(sentence_transformers|torch|transformers|accelerate|multiprocessing).*"),
    pytest.mark.filterwarnings("ignore:.*not the final one"),
]


def lengths_of(size):
    return random.Random(0).choices(range(1, 101), k=size)


def by_length(size, batch_size, drop_last=False):
    from transformers.trainer_pt_utils import LengthGroupedSampler

    return BatchSampler(LengthGroupedSampler(batch_size, lengths=lengths_of(size)), batch_size, drop_last)


def pairs(size, num_answers):
    """Return rows of which every `num_answers`-th has the same answer. All have the same label."""
    from datasets import Dataset

    rows = [{"query": f"q{index}", "answer": f"a{index % num_answers}", "label": 0} for index in range(size)]
    return Dataset.from_list(rows)


def no_duplicates(size, batch_size, drop_last=False, num_answers=40):
    from sentence_transformers.base.sampler import NoDuplicatesBatchSampler

    return NoDuplicatesBatchSampler(pairs(size, num_answers), batch_size, drop_last, ["label"])


def padding(batches, size):
    """Return the padding of the batches, as a fraction of their tokens."""
    lengths = lengths_of(size)
    rows = [[lengths[index] for index in batch] for batch in batches]
    return sum(len(row) * max(row) for row in rows) / sum(map(sum, rows)) - 1


def assert_property(make, batches, size):
    if make is by_length:
        assert padding(batches, size) < 0.2, "random batches have 0.8"
    else:
        assert all(len({index % 40 for index in batch}) == len(batch) for batch in batches)


class Reader:
    def __init__(self, toy, size, own, **options):
        self.sampler = LeasedSampler(toy.learner, range(size), batch_sampler=own)
        self.loader = DataLoader(range(size), batch_sampler=self.sampler, collate_fn=list, **options)

    def train(self, num_steps=None):
        seen = []
        for batch in islice(self.sampler.batches(self.loader), num_steps):
            seen.append(batch)
            self.sampler.step(tokens=len(batch))
        return seen


@pytest.mark.parametrize("make", [by_length, no_duplicates])
@pytest.mark.parametrize(
    ("size", "counts"), [(1001, (4, 8)), pytest.param(3333, (8, 12), marks=pytest.mark.soak)], ids=str
)
@pytest.mark.in_ci("1001-(4, 8)-no_duplicates")
def test_two_learners_keep_the_property_and_train_each_example_once_per_epoch(make_cluster, make, size, counts):
    """Either learner may get most examples, so a window holds enough batches of both sizes to sort them."""
    cluster = make_cluster()
    with cluster.make("us-0", budget=Budget(tokens=2 * size)) as first, cluster.make("eu-0") as second:
        readers = [Reader(toy, size, make(size, count)) for toy, count in zip((first, second), counts, strict=True)]

        def train(reader, toy):
            seen = reader.train()
            toy.learner.drain()
            return seen

        with ThreadPoolExecutor(2) as pool:
            batches = list(chain.from_iterable(pool.map(train, readers, (first, second))))
    assert Counter(chain.from_iterable(batches)) == dict.fromkeys(range(size), 2)
    assert sum(len(batch) not in counts for batch in batches) < 10
    assert_property(make, batches, size)


@pytest.mark.parametrize("make", [by_length, no_duplicates])
@pytest.mark.in_ci("by_length")
def test_a_learner_that_pauses_or_leaves_within_a_window_loses_and_repeats_nothing(make_cluster, monkeypatch, make):
    monkeypatch.setattr(batch_rules, "BLOCK_EXAMPLES", 4)  # so that a shard has several blocks
    cluster, size, batches = make_cluster(), 10_000, []
    with cluster.make("us-0", budget=Budget(tokens=size)) as toy:
        reader = Reader(toy, size, make(size, 20), num_workers=1)
        batches += reader.train(7) + reader.train(9)
    with cluster.make("eu-0") as toy:
        batches += Reader(toy, size, make(size, 25)).train()
    assert sorted(chain.from_iterable(batches)) == list(range(size))
    assert_property(make, batches, size)


def test_a_large_data_set_has_as_little_padding_as_with_transformers_alone(make_cluster):
    size = 600_000
    own = by_length(size, 16)
    with make_cluster().make() as toy:
        batches = Reader(toy, size, own).train(200)
        assert len(toy.learner.shards) < 10
    assert padding(batches, size) < 1.2 * padding(islice(own, 200), size)


@pytest.mark.parametrize("make", [by_length, no_duplicates])
def test_drop_last_gives_only_full_batches(make_cluster, make):
    with make_cluster().make(budget=Budget(tokens=1001)) as toy:
        batches = Reader(toy, 1001, make(1001, 8, drop_last=True)).train()
    assert {len(batch) for batch in batches} == {8}
    assert_property(make, batches, 1001)


@pytest.mark.parametrize("drop_last", [False, True])
def test_too_few_different_values_give_short_batches_and_a_warning(make_cluster, drop_last):
    with make_cluster().make() as toy:
        with pytest.warns(UserWarning, match="Only 3 of the 8 examples"):
            batches = Reader(toy, 5000, no_duplicates(5000, 8, drop_last, num_answers=3)).train(20)
        assert len(toy.learner.shards) < 2 * batch_rules.BLOCKED_SHARDS_MAX
    assert all(sorted(index % 3 for index in batch) == [0, 1, 2] for batch in batches)


def test_other_samplers_are_refused(make_cluster):
    class Reversed(BatchSampler):
        def __iter__(self):
            return reversed(list(super().__iter__()))

    with make_cluster().make() as toy:
        for arguments, text in [
            ({"batch_sampler": Reversed(range(8), 4, False)}, "it uses Reversed"),
            ({"batch_sampler": BatchSampler(WeightedRandomSampler([1] * 8, 8), 4, False)}, "WeightedRandomSampler"),
            ({"batch_sampler": by_length(9, 4)}, "does not read each example once"),
            ({"batch_sampler": no_duplicates(9, 4)}, "does not read each example once"),
            ({"batch_sampler": by_length(8, 4), "batch_size": 4}, "either"),
            ({}, "either"),
        ]:
            with pytest.raises(UsageError, match=text):
                LeasedSampler(toy.learner, range(8), **arguments)


@pytest.fixture
def scripts(monkeypatch):
    monkeypatch.setattr(os, "environ", os.environ.copy())  # the frameworks set variables
    from support import embedding_scripts

    return embedding_scripts


def test_a_trainer_groups_by_length(scripts, make_cluster, tmp_path):
    from support.framework_scripts import TransformersScript

    def collate(rows):
        return {"input_ids": torch.stack([row["input_ids"][:1] for row in rows]), "attention_mask": torch.ones(4, 5)}

    rows = [{"input_ids": torch.full((length,), index)} for index, length in enumerate(lengths_of(600))]
    script = TransformersScript(tmp_path, make_cluster(), rows=rows)
    seen = script.train(train_sampling_strategy="group_by_length", accumulation=2, collate=collate).net.seen
    assert sorted(seen) == list(range(600))
    assert_property(by_length, [seen[start : start + 4] for start in range(0, 600, 4)], 600)
    assert script.learner.is_finished


@pytest.mark.parametrize("sampler", ["batch_sampler", "no_duplicates", "no_duplicates_hashed"])
@pytest.mark.in_ci("batch_sampler", "no_duplicates")
def test_sentence_transformers_passes_its_data_on_to_the_next_learner(scripts, make_cluster, tmp_path, sampler):
    cluster, rows = make_cluster(), pairs(160, 40)
    first = scripts.EmbeddingScript(tmp_path, cluster, "us-0").train(rows, stop_at=7, batch_sampler=sampler)
    second = scripts.EmbeddingScript(tmp_path, cluster, "eu-0").train({"only": rows}, batch_sampler=sampler)
    assert sorted(chain(*first.batches, *second.batches)) == list(range(160))
    assert second.learner.is_finished
    if sampler != "batch_sampler":
        assert_property(no_duplicates, first.batches + second.batches, 160)


def test_a_lone_learner_with_short_batches_finishes_in_the_steps_of_the_script(scripts, make_cluster, tmp_path):
    script = scripts.EmbeddingScript(tmp_path, make_cluster()).train(pairs(48, 4), batch_sampler="no_duplicates")
    assert [len(batch) for batch in script.batches] == [4] * 6
    assert script.learner.is_finished


def test_several_data_sets_and_grouping_by_label_are_refused(scripts, cluster, tmp_path):
    rows = pairs(16, 4)
    with pytest.raises(UsageError, match=r"batches of 2 data sets apart.*private_data=True"):
        scripts.EmbeddingScript(tmp_path, cluster).train({"first": rows, "second": rows})
    labelled = rows.map(lambda _, index: {"label": index % 2}, with_indices=True)
    with pytest.raises(UsageError, match="GroupByLabelBatchSampler"):
        scripts.EmbeddingScript(tmp_path, cluster).train(labelled, batch_sampler="group_by_label")


def test_the_classifier_of_a_loss_is_synchronised(scripts, make_cluster, tmp_path):
    from sentence_transformers.sentence_transformer.losses import SoftmaxLoss

    cluster = make_cluster()
    first, second = (scripts.EmbeddingScript(tmp_path, cluster, name) for name in ("us-0", "eu-0"))
    losses = [SoftmaxLoss(script.model, scripts.WIDTH, 2) for script in (first, second)]
    initial = losses[0].classifier.weight.detach().clone()
    nn.init.constant_(losses[1].classifier.weight, 5.0)
    first.train(pairs(80, 40), losses[0], stop_at=5)
    second.train(pairs(80, 40), losses[1])
    final = cluster.parameters(second.learner.record).tensors()
    added = {"trainer.loss.classifier.weight", "trainer.loss.classifier.bias"}
    assert final.keys() == second.model.state_dict().keys() | added
    assert torch.equal(final["trainer.loss.classifier.weight"], losses[1].classifier.weight)
    assert 0 < (losses[1].classifier.weight - initial).abs().max() < 0.01


def test_the_parameters_of_nested_losses_are_named_and_refused_on_several_ranks():
    model, outer, trainer = nn.Linear(2, 2), nn.Module(), lambda: None
    outer.inner = nn.ModuleDict({"model": model, "head": nn.Linear(2, 1, bias=False), "frozen": nn.Linear(2, 2)})
    outer.scale = nn.Parameter(torch.ones(()))
    trainer.model, trainer.loss = model, {"train": outer, "v1.0": nn.MSELoss()}
    optimizer = torch.optim.SGD([*model.parameters(), outer.scale, outer.inner.head.weight])
    names = {"weight", "bias", "trainer.loss.train.scale", "trainer.loss.train.inner.head.weight"}
    assert with_loss_parameters(model, optimizer, trainer, 1).state_dict().keys() == names
    assert with_loss_parameters(model, torch.optim.SGD(model.parameters()), trainer, 2) is model
    with pytest.raises(UsageError, match=r"trainer\.loss\.train\.scale, .*head\.weight outside the model"):
        with_loss_parameters(model, optimizer, trainer, 2)
