"""Copies of a script with another LoRA scale, other token IDs or other data are refused."""

import random
from collections import Counter

import numpy as np
import pytest
import torch
from peft import LoraConfig, get_peft_model
from tokenizers import Tokenizer, models
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset, get_worker_info
from transformers import PreTrainedTokenizerFast

from isles import Budget, Learner
from isles.integrations import LeasedSampler
from isles.proto.errors import ManifestMismatchError
from isles.proto.observability.logs import ListLogger
from isles.workers.learner.data.data_sample import sample_data

pytestmark = pytest.mark.long

ROWS = [{"ids": [number, number + 1]} for number in range(100)]


def net(words="", **lora):
    torch.manual_seed(0)
    model = nn.ModuleDict({"table": nn.Embedding(3, 2), "body": nn.Linear(2, 2), "head": nn.Linear(2, 2)})
    if words:
        model.tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, "a"))
    return get_peft_model(model, LoraConfig(r=4, target_modules=["body", "head"], **lora)) if lora else model


@pytest.fixture
def join(address):
    def join(model, rows=None, **options):
        """Join and draw a batch. Return the warnings about the data."""
        options |= {"budget": Budget(tokens=1000), "checkpoint_dir": None, "log": (log := ListLogger())}
        with Learner(model, torch.optim.SGD(model.parameters()), broker=address, **options) as learner:
            if rows is not None:
                sampler = LeasedSampler(learner, rows, 2)
                next(sampler.batches(DataLoader(rows, batch_sampler=sampler, collate_fn=list)))
        return [fields["text"] for _, event, fields in log.records if event == "data.differs"]

    return join


def test_only_another_effective_lora_scale_is_refused(join):
    join(net(lora_alpha=8))
    join(net(lora_alpha=4, use_rslora=True, lora_dropout=0.1))
    for lora, scale in [
        ({"lora_alpha": 64}, 16),
        ({"use_rslora": True}, 4),
        ({"alpha_pattern": {"head": 4}}, "1 to 2"),
    ]:
        with pytest.raises(ManifestMismatchError, match=f"LoRA scale is {scale}.* run main is 2,"):
            join(net(**lora))


def test_scales_are_compared_layer_by_layer(join):
    join(net(alpha_pattern={"head": 4}))
    with pytest.raises(ManifestMismatchError, match="LoRA scale"):
        join(net(alpha_pattern={"body": 4}))


def test_the_scale_of_a_scripts_own_lora_layer_is_compared(join):
    model = nn.ModuleDict({"lora_A": nn.Linear(2, 1), "lora_B": nn.Linear(1, 2)})
    model.scaling = 2
    join(model)
    model.scaling = 0.5
    with pytest.raises(ManifestMismatchError, match=r"LoRA scale is 0\.5"):
        join(model)


@pytest.mark.parametrize("private_data", [False, True])
def test_other_token_ids_are_refused_and_unknown_ones_are_not(join, private_data):
    for words in ("abc", "abc", ""):
        join(net(words), private_data=private_data)
    with pytest.raises(ManifestMismatchError, match="other token IDs"):
        join(net("acb"), private_data=private_data)


def test_what_only_resembles_a_tokenizer_states_no_token_ids(join):
    join(net("abc"))
    for members in [
        {"get_vocab": lambda _: Counter(["private", "words"])},
        {"get_vocab": lambda _, texts: texts, "token_to_id": len},
        {"get_vocab": lambda _: {0: "a"}, "convert_tokens_to_ids": len},
    ]:
        (model := net()).tokenizer = type("Own", (), members)()
        assert join(model) == []


def test_a_run_that_recorded_nothing_admits_any_tokenizer(join):
    assert [join(net(words)) for words in ("", "abc", "acb")] == [[]] * 3


def test_local_embeddings_and_adapters_may_differ(join):
    for words, alpha in [("abc", 4), ("acb", 64)]:
        assert not join(net(words, alpha_pattern={"head": alpha}), local_tensors=["*.table", "*.head"])


def test_other_rows_are_refused(join):
    assert join(net(), ROWS) == []
    with pytest.raises(ManifestMismatchError, match=r"in: field ids\. .*seed to any split"):
        join(net(), ROWS[::-1])
    with pytest.raises(ManifestMismatchError, match="in: length"):
        join(net(), ROWS[:-1])
    assert join(net(), [{"ids": torch.tensor(row["ids"]), "of_a_later_release": 1} for row in ROWS]) == []


def test_other_labels_for_the_same_rows_are_refused(join):
    join(net(), [row | {"label": 0} for row in ROWS])
    with pytest.raises(ManifestMismatchError, match=r"in: field label\. "):
        join(net(), [row | {"label": 1} for row in ROWS])


def test_another_split_of_floats_is_refused(join):
    points = torch.rand(100, 2)
    join(net(), Subset(points, range(90)))
    with pytest.raises(ManifestMismatchError, match="in: split"):
        join(net(), Subset(points, range(10, 100)))


POINTS, TARGETS = torch.randn(2, 100, 3, 8, 8, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize(
    ("inputs", "targets", "field"),
    [(POINTS.flip(0), TARGETS, 0), (POINTS, -TARGETS, 1), (POINTS, 100 * TARGETS, 1), (POINTS + 0.5, TARGETS, 0)],
    ids=["rows", "targets", "unit", "normalisation"],
)
def test_other_floats_are_refused(join, inputs, targets, field):
    join(net(), TensorDataset(POINTS, TARGETS[:, 0, 0, 0]))
    with pytest.raises(ManifestMismatchError, match=rf"in: floats of field {field}\. "):
        join(net(), TensorDataset(inputs, targets[:, 0, 0, 0]))


class Noisy(list):
    def __getitem__(self, index):
        return super().__getitem__(index) + torch.randn(())


def test_floats_that_are_rounded_or_augmented_are_not_refused(join):
    join(net(), list(POINTS))
    for rows in (list(POINTS.half()), list(POINTS + 0.02 * TARGETS), Noisy(POINTS), [one.numpy() for one in POINTS]):
        assert join(net(), rows) == []


def test_a_run_whose_sample_has_no_floats_admits_any(join, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr("isles.workers.learner.data.data_comparison.sample_data", lambda _: {"length": "100"})
        join(net(), list(POINTS))
    assert join(net(), list(TARGETS)) == []


@pytest.mark.parametrize(("first", "second"), [(64, 128), (128, 64), (128, None)])
def test_another_max_length_is_refused(join, first, second):
    words = random.Random(0)
    texts = [[words.randrange(5000) for _ in range(words.randrange(20, 200))] for _ in range(100)]
    join(net(), [{"ids": text[:first]} for text in texts])
    [warning] = join(net(), [{"ids": [7, *text][:first]} for text in texts])
    assert "The rows are the same, but edited" in warning
    with pytest.raises(ManifestMismatchError, match=r"in: field ids\. .*the same .*max_length"):
        join(net(), [{"ids": text[:second]} for text in texts])


def chats(date, seed=0, masked=0.0):
    """Return rows as a chat template with a date gives them, with a share of their tokens masked."""
    words, masks = random.Random(0), random.Random(seed)
    texts = [[words.randrange(10, 5000) for _ in range(40)] for _ in range(100)]
    rows = [[1, *date, 2, *(3 if masks.random() < masked else word for word in text)] for text in texts]
    return [{"ids": row, "attention_mask": [1] * len(row)} for row in rows]


def test_a_date_or_stored_augmentation_is_not_refused_and_hides_no_other_split(join):
    join(net(), chats([5, 6], masked=0.15))
    for rows in (chats([7, 8, 9], masked=0.15), chats([5, 6], seed=1, masked=0.15)):
        [text] = join(net(), rows)
        assert "The rows are the same, but edited" in text
    with pytest.raises(ManifestMismatchError, match="seed to any split"):
        join(net(), chats([5, 6], masked=0.15)[::-1])


class RarelyFlipped(list):
    """Flips the label of the first row in some readings."""

    def __init__(self, readings):
        super().__init__(ROWS)
        self.flips = (number in readings for number in range(1000))

    def __getitem__(self, index):
        return {"label": int(index == 0 and next(self.flips))}


@pytest.mark.parametrize(("first", "later"), [({0, 1}, {20}), ((), {0, 1})])
def test_a_rare_augmentation_that_two_readings_share_is_not_refused(join, first, later):
    join(net(), RarelyFlipped(first))
    assert join(net(), RarelyFlipped(later)) == []


def test_another_corpus_digest_is_refused(join):
    assert [join(net(), corpus_digest=digest) for digest in ("a", "a", "")] == [[]] * 3
    with pytest.raises(ManifestMismatchError, match="corpus_digest is b, but that of run main is a"):
        join(net(), corpus_digest="b")


def test_another_chat_template_is_refused_but_not_its_date(join):
    def chat_model(start):
        model = net("abc")
        model.tokenizer = PreTrainedTokenizerFast(tokenizer_object=model.tokenizer)
        model.tokenizer.chat_template = start + "{% for one in messages %}{{ one.content }}{% endfor %}"
        return model

    for _ in range(2):
        join(chat_model("{{ strftime_now('%f') }}"))
    with pytest.raises(ManifestMismatchError, match="use one chat template"):
        join(chat_model("<start>"))


def test_another_rope_is_refused(join):
    def with_rope(frequency):
        (model := net()).register_buffer("inv_freq", torch.full([2], frequency), persistent=False)
        return model

    join(with_rope(0.5))
    with pytest.raises(ManifestMismatchError, match="the same rope_parameters"):
        join(with_rope(0.25))


@pytest.mark.parametrize("is_run_private", [False, True])
def test_private_rows_are_not_sampled(join, is_run_private, monkeypatch):
    join(net(), private_data=is_run_private, corpus_digest="a")
    monkeypatch.setattr("isles.workers.learner.data.data_comparison.sample_data", lambda _: pytest.fail("sampled"))
    assert join(net(), ROWS, private_data=not is_run_private, corpus_digest="b") == []


class Augmented(list):
    def __getitem__(self, index):
        noise = random.randrange(9), np.random.randint(9), torch.randint(9, ())
        return (*noise, 0.5, torch.ones(2), torch.ones(2, 2).byte(), f"/my data/{index}.png", index, f"text {index}")


def test_only_fields_that_are_equal_on_every_machine_are_sampled_and_no_generator_moves():
    def states():
        return random.getstate(), np.random.get_state()[2], torch.get_rng_state().tolist()

    before = states()
    keys = ["length", "field 7", "field 8", "rows of field 8", *(f"floats of field {at}" for at in (3, 4, 5))]
    assert list(sample_data(DataLoader(Augmented(ROWS)))) == keys
    assert states() == before


class OnlyInWorkers(list):
    def __getitem__(self, index):
        assert get_worker_info() is not None
        return ROWS[index]


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_loader_with_workers_is_sampled_in_a_worker():
    loader = DataLoader(OnlyInWorkers(ROWS), num_workers=1, multiprocessing_context="fork")
    assert sample_data(loader) == sample_data(DataLoader(ROWS))
