"""Encoder-decoder models with the tokenizer files that their publishers ship, and their language tokens."""

import ast
import io
import json
import re
from fnmatch import fnmatch
from pathlib import Path

import pytest
import sentencepiece
import torch
import transformers

from isles.proto.errors import UsageError
from isles.workers.trainer.models.pretrained import ModelSource
from isles.workers.trainer.models.published_configs import TOKENIZER_FILES, VOCABULARY_FILES
from isles.workers.trainer.tasks.discovery import load_task
from support.architectures import tiny_fields
from support.data_server import DATASET, DataServer

pytestmark = pytest.mark.long

AUTO = transformers.AutoModelForSeq2SeqLM
ROWS = [{"prompt": f"we need {number} lamps", "completion": f"wir brauchen {number} lampen"} for number in range(10)]
LANGUAGES = {"src_lang": "en_XX", "tgt_lang": "de_DE"}
FAMILIES = {
    "marian": (["source.spm", "target.spm", "vocab.json"], {"source_lang": "en", "target_lang": "de"}),
    "m2m_100": (["sentencepiece.bpe.model", "vocab.json"], {"src_lang": "en", "tgt_lang": "de"}),
    "mbart": (["sentencepiece.bpe.model"], LANGUAGES),
    "pegasus": (["spiece.model"], {}),
    **{kind: (["spiece.model"], {"tokenizer_class": "T5Tokenizer"}) for kind in ("mt5", "t5", "longt5")},
}
"""A model type -> its tokenizer's files and settings. None has a tokenizer.json, which transformers needs for UMT5."""


@pytest.fixture
def data(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    (path := tmp_path / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    return str(path)


def publish(folder, kind, generation=None, **changes):
    names, settings = FAMILIES[kind]
    default = transformers.AutoConfig.for_model(kind)
    fields = tiny_fields(default) | {"decoder_start_token_id": 2}
    small = {"d_ff": 32, "d_kv": 8, "num_decoder_layers": 2}
    torch.manual_seed(0)
    model = AUTO.from_config(type(default)(**fields | {name: small[name] for name in small.keys() & fields.keys()}))
    model.generation_config.update(**generation or {})
    model.save_pretrained(folder)
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=(text for row in ROWS for text in row.values()),
        model_writer=(pieces := io.BytesIO()),
        vocab_size=40,
        hard_vocab_limit=False,
        minloglevel=2,
        **({} if "sentencepiece.bpe.model" in names else {"pad_id": 0, "eos_id": 1, "unk_id": 2, "bos_id": -1}),
    )
    reader = sentencepiece.SentencePieceProcessor(model_proto=pieces.getvalue())
    words = dict.fromkeys(["<pad>", "<s>", "</s>", *map(reader.id_to_piece, range(len(reader)))])
    vocabulary = json.dumps({word: number for number, word in enumerate(words)}).encode()
    for name in names:
        (folder / name).write_bytes(vocabulary if name == "vocab.json" else pieces.getvalue())
    (folder / "tokenizer_config.json").write_text(json.dumps(settings | changes))
    return str(folder)


@pytest.mark.parametrize("kind", FAMILIES)
def test_a_family_loads_from_the_hub_and_its_result_has_its_tokenizer(tmp_path, monkeypatch, data, kind):
    publish(tmp_path / "hub", kind)
    with DataServer(tmp_path / "hub") as hub:
        hub.use_as_hub(monkeypatch, tmp_path / "cache")
        task = load_task("hf", {"model": DATASET, "data": data})
        model = task.build_model(1)
    assert task.data_warnings == []
    task.inspect(model)
    (result := tmp_path / "result").mkdir()
    task.export(model, result)
    tokenizer = transformers.AutoTokenizer.from_pretrained(result)
    ids, labels = task.data.validation[0]
    row = {"prompt": ids[labels < 0], "completion": ids[labels >= 0]}
    texts = {name: tokenizer.decode(tokens, skip_special_tokens=True) for name, tokens in row.items()}
    assert {name: re.sub(r"__\w\w__ ", "", text) for name, text in texts.items()} in ROWS


def test_the_files_of_every_tokenizer_are_downloaded():
    names = set()
    for path in Path(transformers.__file__).parent.glob("models/*/tokenization_*.py"):
        for table in re.findall(r"^VOCAB_FILES_NAMES = (\{.*?\})", path.read_text(), re.DOTALL | re.MULTILINE):
            names.update(ast.literal_eval(table).values())
    missed = {name for name in names if not any(fnmatch(name, one) for one in TOKENIZER_FILES + VOCABULARY_FILES)}
    assert "source.spm" in names
    assert missed == {"normalizer.json"}  # Whisper needs it only to score transcripts


def test_those_files_leave_the_digest_of_a_stored_run_unchanged(tmp_path):
    before = ModelSource(folder := publish(tmp_path, "marian")).digest(with_weights=True)
    (tmp_path / "source.spm").unlink()
    assert ModelSource(folder).digest(with_weights=True) == before


@pytest.mark.parametrize(
    ("kind", "published", "setting", "token"),
    [
        ("mbart", {}, "decoder_start_token_id", "de_DE"),
        ("m2m_100", {"forced_bos_token_id": 7}, "forced_bos_token_id", "__de__"),
        ("m2m_100", {}, "forced_bos_token_id", "__de__"),
    ],
)
def test_generation_starts_as_the_trained_completions_do(tmp_path, data, kind, published, setting, token):
    settings = {"model": publish(tmp_path / "base", kind, published), "data": data}
    task = load_task("hf", settings)
    (result := tmp_path / "result").mkdir()
    task.export(task.build_model(1), result)
    tokenizer = transformers.AutoTokenizer.from_pretrained(result)
    written = AUTO.from_pretrained(result).generate(**tokenizer("we need", return_tensors="pt"), max_new_tokens=3)
    assert token in tokenizer.convert_ids_to_tokens(written[0, :2])
    (warning,) = load_task("hf", settings | {"lora_rank": 2}).data_warnings
    assert f"{setting}={tokenizer.convert_tokens_to_ids(token)} to generate()" in warning


@pytest.mark.parametrize("kind", ["mbart", "m2m_100"])
def test_a_guessed_source_language_is_reported(tmp_path, data, kind):
    task = load_task("hf", {"model": publish(tmp_path / "base", kind, src_lang=None), "data": data})
    assert "no src_lang, so prompts are marked as en" in task.data_warnings[0]


@pytest.mark.parametrize(("kind", "name"), [("mbart", "src_lang"), ("mbart", "tgt_lang"), ("m2m_100", "tgt_lang")])
def test_a_language_that_the_tokenizer_lacks_is_refused(tmp_path, data, kind, name):
    task = load_task("hf", {"model": publish(tmp_path / "base", kind, **{name: "german"}), "data": data})
    with pytest.raises(UsageError, match=f"no language 'german'. Set {name}"):
        task.data_summary  # noqa: B018
