"""Fixtures for the data loading tests."""

import json

import pytest

from isles.workers.trainer.data.dataset import load_text
from isles.workers.trainer.data.settings import DataSettings


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    """Run in an empty folder, with an empty cache."""
    import huggingface_hub.constants  # noqa: F401 - reads HF_HOME once, and other tests need the real value

    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def datasets(tmp_path, monkeypatch):
    import datasets

    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "hf/datasets")
    return datasets


@pytest.fixture
def write(tmp_path):
    """Write bytes, text, or a list of records as JSONL."""

    def write(name, content):
        if isinstance(content, list):
            content = "".join(json.dumps(record) + "\n" for record in content)
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return name

    return write


@pytest.fixture
def load():
    def load(data, tokenizer=None, context=1024, vocab_size=None, **settings):
        return load_text(DataSettings(data=data, **settings), tokenizer, context, vocab_size=vocab_size)

    return load


@pytest.fixture
def tokenizer():
    """A byte-level BPE tokenizer that adds BOS and has no chat template."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
    from transformers import PreTrainedTokenizerFast

    tokens = ["<s>", "</s>", "<start>", "<end>", *sorted(pre_tokenizers.ByteLevel.alphabet()), "ye", "yes", "Ġyes"]
    merges = [("y", "e"), ("ye", "s"), ("Ġ", "yes")]
    backend = Tokenizer(models.BPE({token: index for index, token in enumerate(tokens)}, merges))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    backend.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 0)])
    backend.add_special_tokens(tokens[:4])
    return PreTrainedTokenizerFast(tokenizer_object=backend, bos_token="<s>", eos_token="</s>")
