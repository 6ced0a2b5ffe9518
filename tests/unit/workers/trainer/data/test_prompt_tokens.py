"""An answer is trained behind the tokens that its prompt has in use, whatever the prompt ends with."""

import itertools
from unittest import mock

import pytest
import sentencepiece
import transformers
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers

from isles.workers.trainer.data.dataset import load_text
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.tasks.discovery import load_task

ENDINGS = ["Place:", "Place: ", "Place:  ", "Place:\n", "Place:\n\n", "the har", "日 "]
PAIRS = [*itertools.product(ENDINGS, ["bour", " shed", "shed", "\nshed", "日"])]
TEXTS = [text for prompt, answer in PAIRS for text in (prompt, prompt + answer)]
ROWS = [{"prompt": prompt, "completion": answer} for prompt, answer in PAIRS]
TEMPLATE = "{% for m in messages %}{{ m.content }}{{ eos_token if m.role == 'assistant' }}{% endfor %}"


def fast(kind, template="<s> $A"):
    """Train a BPE tokenizer that is byte-level, or that puts a space before a text as those of SentencePiece do."""
    backend = Tokenizer(models.BPE(unk_token="<unk>"))
    if kind == "bytes":
        backend.pre_tokenizer, backend.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    else:
        backend.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.Fuse(), decoders.Strip(" ", 1)])
        if kind == "metaspace":
            backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first")
        else:
            backend.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    special = ["<s>", "</s>", "<a>", "<unk>"]
    backend.train_from_iterator(TEXTS, trainers.BpeTrainer(vocab_size=500, special_tokens=special, show_progress=False))
    backend.post_processor = processors.TemplateProcessing(template, special_tokens=[*zip(special, itertools.count())])
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, bos_token="<s>", eos_token="</s>")


def slow():
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(TEXTS), model_prefix="pieces", model_type="bpe", vocab_size=285, byte_fallback=True,
        normalization_rule_name="identity", remove_extra_whitespaces=False, minloglevel=2, num_threads=1,
    )  # fmt: skip
    return transformers.GPTSw3Tokenizer("pieces.model", bos_token="<s>", eos_token="</s>", pad_token="<unk>")


def examples(write, tokenizer, rows=ROWS, **settings):
    settings = DataSettings(data=write("a.jsonl", rows), eval_data=write("b.txt", "the harbour"), **settings)
    data = load_text(settings, tokenizer, 99)
    return [(ids[labels < 0].tolist(), labels[labels >= 0].tolist()) for ids, labels in data.train], data.warnings


@pytest.mark.parametrize("streaming", [False, True])
@pytest.mark.parametrize("kind", ["bytes", "metaspace", "prepend", "python"])
def test_a_completion_follows_its_prompts_tokens_and_spells_the_files_text(write, kind, streaming):
    tokenizer = slow() if kind == "python" else fast(kind)
    found, warnings = examples(write, tokenizer, streaming=streaming)
    spelled = [(prompt, tokenizer.decode(prompt + answer, skip_special_tokens=True)) for prompt, answer in found]
    assert sorted(spelled) == sorted((tokenizer(prompt)["input_ids"], prompt + answer) for prompt, answer in PAIRS)
    assert all(answer[-1] == tokenizer.eos_token_id for _, answer in found)
    assert "cannot spell" not in str(warnings)


@pytest.mark.parametrize("kind", ["bytes", "metaspace"])
def test_a_stored_run_keeps_its_tokens_and_a_new_one_changes_only_wrong_rows(write, kind):
    tokenizer, changed = fast(kind), []
    old, new = (examples(write, tokenizer, data_version=version)[0] for version in (9, 10))
    for (prompt, answer), before, after in zip(PAIRS, old, new, strict=True):
        own, joined = tokenizer([prompt, f"{prompt}{answer}</s>"])["input_ids"]
        assert before[0] + before[1] == joined
        assert (after[0] + after[1] == joined) == (joined[: len(own)] == own)
        changed += [(prompt, answer)] * (after != before)
    assert {("Place: ", "shed"), ("the har", "bour")} <= set(changed)


@pytest.mark.parametrize("kind", ["bytes", "metaspace"])
def test_each_reply_of_a_chat_follows_its_prompts_tokens(write, kind):
    tokenizer = fast(kind)
    tokenizer.chat_template = TEMPLATE
    rows = [{"instruction": prompt, "output": answer, "history": [[prompt, answer]]} for prompt, answer in PAIRS]
    for (prompt, answer), (asked, said) in zip(PAIRS, examples(write, tokenizer, rows)[0], strict=True):
        first, later = tokenizer([prompt, f"</s>{prompt}"], add_special_tokens=False)["input_ids"]
        assert asked == first + later[1:]
        assert tokenizer.decode(first + said) == f"{prompt}{answer}</s>{answer}</s>"


@pytest.mark.slow
@pytest.mark.parametrize(("template", "lead"), [("</s> $A", [1]), ("<a> <s> $A", [2, 0]), ("<s> $A </s>", [0])])
def test_training_and_sampling_keep_what_precedes_a_prompt_but_no_eos_after_it(write, template, lead):
    tokenizer = fast("bytes", template)
    [(prompt, _)], _ = examples(write, tokenizer, [{"prompt": "Place: ", "completion": "shed"}])
    assert prompt == lead + tokenizer("Place: ", add_special_tokens=False)["input_ids"]
    transformers.LlamaConfig(vocab_size=len(tokenizer)).save_pretrained("model")
    tokenizer.save_pretrained("model")
    model = mock.Mock(device="cpu", generate=mock.Mock(side_effect=lambda input_ids, **_: input_ids))
    load_task("hf", {"model": "model", "data": "a.jsonl"}).sample(model, "Place: ", 1, temperature=0, seed=0)
    assert model.generate.call_args.kwargs["input_ids"].tolist() == [prompt]


def test_a_completion_that_cannot_be_spelled_apart_is_kept_with_a_warning(write):
    backend = Tokenizer(models.WordLevel({"</s>": 0, "?": 1, "the": 2, "har": 3, "harbour": 4}, "?"))
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="</s>")
    found, warnings = examples(write, tokenizer, [{"prompt": "the har", "completion": "bour"}])
    assert found == [([2], [4, 0])]
    assert "cannot spell it behind the prompt's own tokens): a.jsonl, line 1" in warnings[0]
