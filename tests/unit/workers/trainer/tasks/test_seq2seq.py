"""Encoder-decoder models with `--model`."""

import json
from itertools import product

import peft
import pytest
import torch
import transformers
from tokenizers import processors

from isles.proto.errors import UsageError
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.settings import WorkerSettings
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.data.seq2seq import target_language
from isles.workers.trainer.data.versions import DATA_VERSION
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.micro_batches import MicroBatchLimit
from isles.workers.trainer.tasks.model_card import model_card
from isles.workers.trainer.tasks.seq2seq import Seq2SeqTask
from isles.workers.trainer.tasks.sharing import MODEL_KIND, SEQ2SEQ
from isles.workers.trainer.tasks.text_classification import TextClassificationTask
from isles.workers.trainer.training.run_task import make_task, shared_task_settings
from isles.workers.trainer.training.step import InnerStep
from support.architectures import byte_tokenizer, tiny_fields
from support.text_classifiers import save_classifier, write_table

pytestmark = pytest.mark.long

AUTO = transformers.AutoModelForSeq2SeqLM
ROWS = [{"prompt": "Bay " * (1 + 3 * (number // 3)), "completion": "far " * (6 - number)} for number in range(6)]
TYPES = ("t5", "bart", "longt5", "m2m_100", "marian", "mbart", "mt5", "pegasus", "umt5")
SAMPLE = {*product(["t5"], [True, False], [0, 4]), ("bart", True, 4), ("bart", False, 0), ("marian", True, 0)}
CASES = [
    pytest.param(*case, marks=() if case in SAMPLE else pytest.mark.soak)
    for case in product(TYPES, [True, False], [0, 4])
]


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))


def save_model(folder, kind="t5", is_tied=True):
    default = transformers.AutoConfig.for_model(kind)
    fields = tiny_fields(default) | {"decoder_start_token_id": 0, "tie_word_embeddings": is_tied}
    small = {"d_ff": 32, "d_kv": 8, "num_decoder_layers": 2, "decoder_vocab_size": fields["vocab_size"]}
    small["init_std"] = 0.1  # so that one step changes the outputs clearly
    torch.manual_seed(0)
    model = AUTO.from_config(type(default)(**fields | {name: small[name] for name in small.keys() & fields.keys()}))
    if not is_tied:  # T5 ties a new model whatever its config says, but loads a checkpoint's own head
        model.lm_head.weight = torch.nn.Parameter(0.1 * torch.randn_like(model.lm_head.weight))
    model.save_pretrained(folder)
    tokenizer = byte_tokenizer()
    tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing("$A </s>", special_tokens=[("</s>", 2)])
    tokenizer.save_pretrained(folder)
    return str(folder)


def task_for(model, folder, rows=ROWS, **settings):
    (path := folder / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    both = {"eval_data": str(path), "data_version": 10}  # the last version that validates on trained rows
    return load_task("hf", {"model": str(model), "data": str(path), **both, **settings})


def record_of(task):
    run = NewRun("main", SyncSettings(), Budget(tokens=9), 1, "hf", shared_task_settings(task))
    return run.record(run.manifest(describe(task.build_model(1))))


@torch.no_grad()
def outputs(model, folder):
    """Return the logits and the loss of `ROWS`, computed one row at a time and without isles."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    rows = [tokenizer(row["prompt"], text_target=row["completion"], return_tensors="pt") for row in ROWS]
    logits = torch.cat([model.eval()(**row).logits[0] for row in rows])
    return logits, torch.nn.functional.cross_entropy(logits, torch.cat([row["labels"][0] for row in rows])).item()


@pytest.mark.parametrize(("kind", "is_tied", "rank"), CASES)
@pytest.mark.in_ci("bart-False-0", "t5-False-4", "t5-True-0", "marian-True-0")
def test_the_published_model_starts_and_the_trained_one_loads(tmp_path, kind, is_tied, rank):
    base = save_model(tmp_path / "base", kind, is_tied)
    task = task_for(base, tmp_path, lora_rank=rank, learning_rate=0.003)
    model = task.build_model(1)
    assert (model.lm_head.weight is model.get_input_embeddings().weight) == is_tied
    published, before = outputs(AUTO.from_pretrained(base), base)
    torch.testing.assert_close(outputs(model, base)[0], published)
    assert task.validation_loss(model) == pytest.approx(before, rel=1e-5)

    step = InnerStep(task, model.train(), task.make_optimizer(model), WorkerSettings())
    step.run(task.batches(dict.fromkeys(range(len(ROWS)), 0), 1))
    trained, after = outputs(model, base)
    assert after < before - 0.01

    (result := tmp_path / "result").mkdir()
    task.export(model, result)
    loaded = [AUTO.from_pretrained(result)]
    if rank:
        assert all("lora_" in name for name in peft.load_peft_weights(str(result)))
        task.save(model, tmp_path / "merged", merge=True)
        loaded.append(AUTO.from_pretrained(tmp_path / "merged"))
        loaded.append(peft.AutoPeftModelForSeq2SeqLM.from_pretrained(result))
        loaded.append(task_for(result, tmp_path).build_model(2))
    else:  # as `isles export` writes it
        skeleton = task.build_skeleton()
        skeleton.load_state_dict(model.state_dict(), assign=True)
        task.save(skeleton, tmp_path / "assigned")
        loaded.append(AUTO.from_pretrained(tmp_path / "assigned"))
    for other in loaded:
        torch.testing.assert_close(outputs(other, result)[0], trained, atol=1e-4, rtol=1e-4)


def test_a_run_samples_without_its_data_as_transformers_generates(tmp_path):
    base = save_model(tmp_path / "base", is_tied=False)
    record = record_of(task_for(base, tmp_path, lora_rank=4))
    assert record.task_settings[MODEL_KIND] == SEQ2SEQ
    assert "AutoModelForSeq2SeqLM" in model_card(record, 9, 1.0, is_adapter=True)
    task, tokenizer = load_task("hf", record.task_settings | {"model": base}), byte_tokenizer()
    written = AUTO.from_pretrained(base).generate(**tokenizer("Bay</s>", return_tensors="pt"), max_new_tokens=8)
    assert (expected := tokenizer.decode(written[0], skip_special_tokens=True))
    assert task.sample(task.build_model(1).eval(), "Bay", 8, temperature=0, seed=1) == "\n" + expected


def test_micro_batches_fit_their_limit_and_add_up(tmp_path):
    task = task_for(save_model(tmp_path / "base"), tmp_path, batch_size=6)
    model, batch = task.build_model(1).eval(), task.batches(dict.fromkeys(range(6), 0), 1).next_batch()
    assert task.count_tokens(batch) == task.tokens_per_epoch
    parts = task.split(model, batch, MicroBatchLimit(tokens=70))
    assert max(part.batch["input_ids"].numel() + part.batch["labels"].numel() for part in parts) <= 70
    total = sum(part.share * task.loss(model, part.batch) for part in parts)
    torch.testing.assert_close(total, task.loss(model, batch))


@pytest.mark.parametrize("kind", ["t5", "bart"])
def test_checkpointing_and_16_bit_weights_keep_the_gradient(tmp_path, kind):
    base = save_model(tmp_path / "base", kind)
    AUTO.from_pretrained(base).bfloat16().save_pretrained(base)
    gradients = []
    for settings in ({}, {"gradient_checkpointing": True, "dtype": "bf16"}):
        task = task_for(base, tmp_path, lora_rank=4, **settings)
        model = task.build_model(1).train()
        task.loss(model, task.batches({0: 0}, 1).next_batch()).backward()
        gradients.append(torch.cat([weight.grad.flatten() for weight in model.parameters() if weight.requires_grad]))
    assert (gradients[1] - gradients[0]).norm() < 0.02 * gradients[0].norm()


def test_the_architecture_decides_and_a_stored_classifier_stays_one(tmp_path):
    table = {"data": write_table(tmp_path / "a.csv")}
    classifier, base = save_classifier(tmp_path / "classifier", "bart"), save_model(tmp_path / "base", "bart")
    assert isinstance(load_task("hf", table | {"model": classifier}), TextClassificationTask)
    assert isinstance(task_for(base, tmp_path), Seq2SeqTask)
    record = record_of(load_task("hf", table | {"model": base, "layout": "classification"}))
    record.task_settings["layout"] = "auto"  # as 0.4.0 stored it
    assert isinstance(make_task(record, "hf", table | {"model": base}), TextClassificationTask)


def texts(example):
    ids, labels = example
    return tuple(byte_tokenizer().decode(ids[part]) for part in (labels < 0, labels >= 0))


def test_each_side_is_truncated_alone_and_unusable_rows_are_reported(tmp_path):
    turns = [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "ho"}]
    rows = [{"prompt": "abcdefghij", "completion": "klm"}, {"instruction": "a", "input": "b", "output": "0123456789"}]
    rows += [{"messages": turns}, {"messages": turns * 2}, {"prompt": " ", "completion": "a"}]
    data = task_for(save_model(tmp_path / "base"), tmp_path, rows, context=6).data
    assert list(map(texts, data.train)) == [("abcde</s>", "klm</s>"), ("a\n\nb</s>", "01234</s>"), ("hi</s>", "ho</s>")]
    for reason in ("longer than 6 tokens", "one request and one reply", "empty prompt"):
        assert reason in " ".join(data.warnings)


@pytest.mark.parametrize("side", ["prompt", "completion"])
def test_the_default_context_holds_the_longer_side(tmp_path, side):
    rows = [{"prompt": f"in {number}", "completion": f"out {number}", side: "a" * 1500} for number in range(4)]
    task = task_for(save_model(tmp_path / "base"), tmp_path, rows, eval_data="", data_version=DATA_VERSION)
    assert task.shared_settings["context"] == 2048
    assert all("a" * 1500 + "</s>" in texts(example) for example in task.data.train)


def test_streamed_pairs_end_with_eos_although_the_tokenizer_adds_none(tmp_path):
    byte_tokenizer().save_pretrained(base := save_model(tmp_path / "base"))
    rows = [{"prompt": f"in {number}", "completion": f"out {number}"} for number in range(200)]
    prompt, completion = texts(task_for(base, tmp_path, rows, streaming=True, eval_data="").data.validation[0])
    assert completion == prompt.replace("in", "out") + "</s>"


def test_characters_that_the_model_cannot_write_are_reported(tmp_path):
    base, words = save_model(tmp_path / "base"), ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcd"]
    transformers.BertTokenizer(vocab={word: number for number, word in enumerate(words)}).save_pretrained(base)
    warnings = task_for(base, tmp_path, [{"prompt": "a", "completion": "{ b }"}]).data_warnings
    assert "lacks characters of the completion" in " ".join(warnings)


def test_labelled_text_is_refused_with_both_remedies(tmp_path):
    with pytest.raises(UsageError, match=r"--completion-column .* --layout classification"):
        task_for(save_model(tmp_path / "base"), tmp_path, [{"text": "a b", "label": "yes"}]).data_summary  # noqa: B018


def test_a_multilingual_tokenizer_needs_a_target_language():
    assert target_language(transformers.MBartTokenizer(tgt_lang="de_DE")) == "de_DE"
    with pytest.raises(UsageError, match="tgt_lang"):
        target_language(transformers.MBartTokenizer())
