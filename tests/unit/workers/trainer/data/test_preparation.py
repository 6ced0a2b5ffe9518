"""Preparing data in batches, and resuming it, gives the result of one uninterrupted pass, record by record."""

import errno
import gzip
import itertools
import json
import os
import random
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pytest

from isles.proto.errors import UsageError
from isles.proto.runtime.digests import digest_of
from isles.workers.trainer.data import encoder, lookahead, text
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.storage import preparation
from isles.workers.trainer.data.storage.cache import CHECKPOINT_NAME, cache_root
from support.wait import WAIT_SECONDS

FIELDS = ("digest", "warnings", "summary", "counts", "previews", "stop_token_ids", "special_token_ids", "chat_template")
RECORDED = {
    (1, False): "f009264ed6d954f7",
    (2, False): "af9506db70a58cec",
    (1, True): "e14d9bc66186031d",
    (2, True): "3b9d3d6f5eca910b",
}
"""(data version, has a tokenizer) -> digest of `outcome`, from an implementation that took one record at a time."""


def words(count, seed=0):
    return " ".join(random.Random(seed).choices(["yes", "no", "naïve", "<end>", "日本"], k=count))


def chat(*contents):
    return {"messages": [{"role": ("user", "assistant")[at % 2], "content": one} for at, one in enumerate(contents)]}


@pytest.fixture
def corpus(write, monkeypatch):
    """Every layout, and warnings from the reader, the layout, the template and the tokens, in mixed order."""
    monkeypatch.setattr(encoder, "PIECE_CHARS", 20_000)
    records = [
        {"prompt": "p", "completion": words(90)},
        {"text": words(30), "extra": 1},
        {"text": " "},
        {},
        chat("q", words(3), "r", words(4)),
        chat(words(90), "late"),
        chat("alone"),
        {"input_ids": [5, 6, 7], "labels": [-100, 6, 7]},
        {"input_ids": [8, 9]},
        {"instruction": "i", "output": "o", "label": 0},
    ]
    write("data/a.jsonl", records)
    write("data/b.csv", "A title\nprompt,completion\na,b\nprompt,completion\nc,\nd,e\n")
    write("data/c.txt", words(16_000))
    write("data/d.json", "[]")
    with Path("data/e.npy").open("wb") as file:
        np.lib.format.write_array(file, np.arange(20_000, dtype="<i4") % 200)
    write("data/f.jsonl.gz", gzip.compress(b'{"text": "packed"}\n' * 2))
    write("held.jsonl", records[::-3])
    return {"data": "data", "eval_data": "held.jsonl", "context": 64}


def outcome(data):
    fields = {name: value for name, value in vars(data).items() if name in FIELDS}
    examples = [[part.tolist() for part in example] for split in (data.train, data.validation) for example in split]
    return json.loads(json.dumps({**fields, "examples": examples}).replace(f"{Path.cwd()}/", ""))


def checkpoints():
    return list(cache_root().glob(f"*/{CHECKPOINT_NAME}"))


def fail_after(monkeypatch, count, error):
    """Save a checkpoint after each step, and fail whenever `count` new ones have been saved."""
    numbers, save = itertools.count(1), preparation.atomic_write

    def failing(path, content):
        is_new = not path.exists() or path.read_text() != content
        save(path, content, is_durable=False)
        if is_new and next(numbers) % count == 0:
            raise error

    monkeypatch.setattr(preparation, "CHECKPOINT_SECONDS", 0)
    monkeypatch.setattr(preparation, "atomic_write", failing)
    monkeypatch.setattr("isles.workers.trainer.data.storage.store.sync_descriptor", lambda _: None)


@pytest.mark.long
@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize(("has_tokenizer", "batch_chars"), [(False, 1), (True, 1), (True, 1 << 20)])
def test_any_batch_size_gives_the_recorded_result(
    corpus, load, tokenizer, monkeypatch, version, has_tokenizer, batch_chars
):
    monkeypatch.setattr(lookahead, "BATCH_CHARS", batch_chars)
    found = outcome(load(**corpus, tokenizer=tokenizer if has_tokenizer else None, data_version=version))
    assert "is also trained on" in found["warnings"].pop()  # the recorded implementation did not compare the splits
    assert digest_of(json.dumps(found, sort_keys=True).encode())[:16] == RECORDED[version, has_tokenizer]


@pytest.mark.long
@pytest.mark.parametrize(("version", "has_tokenizer"), [(1, False), (2, True), (11, False)])
def test_an_interruption_after_every_step_changes_nothing(
    corpus, load, tokenizer, monkeypatch, leak_watch, version, has_tokenizer
):
    corpus |= {"tokenizer": tokenizer if has_tokenizer else None, "data_version": version, "label_column": "none"}
    expected = load(**corpus)
    monkeypatch.setenv("HF_HOME", "second")
    fail_after(monkeypatch, 1, KeyboardInterrupt)
    positions = []
    while len(positions) < 100:
        try:
            found = load(**corpus)
            break
        except KeyboardInterrupt:
            saved = json.loads(checkpoints()[0].read_text())
            positions.append((len(saved["written"]), *saved["builder"]["position"]))
    assert (outcome(found), found.row_lengths) == (outcome(expected), expected.row_lengths)
    assert positions == sorted(positions)
    assert {(1, 2, 0, 2), (1, 4, 0, 1), (2, 0, 1, 1)} <= set(positions)  # within a text, tokens and the second split
    assert not checkpoints()
    assert not leak_watch.threads("tokenise")


KILLED = """
import os
from isles.workers.trainer.data import dataset
from isles.workers.trainer.data.storage import preparation
from isles.workers.trainer.data import settings
from isles.workers.trainer.data import text
preparation.CHECKPOINT_SECONDS, count = 0, text.TextBuilder._count
def count_or_die(self, layout, place):
    count(self, layout, place)
    if place.endswith("line 20"):
        preparation.CHECKPOINT_SECONDS = 1e9
    if place.endswith("line 35"):
        os.kill(os.getpid(), 9)
text.TextBuilder._count = count_or_die
dataset.load_text(settings.DataSettings(data="a.jsonl"), None, 1024)
"""


@pytest.mark.long
def test_after_a_kill_only_the_records_since_the_checkpoint_are_tokenised(write, load, monkeypatch, capsys):
    write("a.jsonl", [{"text": words(400, seed)} for seed in range(40)])
    assert subprocess.run([sys.executable, "-c", KILLED], check=False).returncode == -9
    texts, encode = [], encoder.Encoder._encode
    monkeypatch.setattr(encoder.Encoder, "_encode", lambda self, one: texts.append(one) or encode(self, one))
    resumed = outcome(load("a.jsonl"))
    assert texts == [words(400, seed) + "\n" for seed in range(20, 40)]
    assert "Resuming" in capsys.readouterr().err
    monkeypatch.setenv("HF_HOME", "second")
    assert resumed == outcome(load("a.jsonl"))


@pytest.mark.long
@pytest.mark.parametrize("damaged", [CHECKPOINT_NAME, "train.data", "train.offsets", None])
def test_a_full_disk_keeps_the_checkpoint_and_a_damaged_one_is_not_used(corpus, load, monkeypatch, capsys, damaged):
    corpus |= {"label_column": "none"}
    expected = outcome(load(**corpus))
    monkeypatch.setenv("HF_HOME", "second")
    fail_after(monkeypatch, 20, OSError(errno.ENOSPC, "No space left on device"))
    with pytest.raises(UsageError, match="No space"):
        load(**corpus)
    monkeypatch.setattr(preparation, "CHECKPOINT_SECONDS", 1e9)
    if damaged:
        os.truncate(checkpoints()[0].with_name(damaged), 9)
    assert outcome(load(**corpus)) == expected
    assert ("Resuming" in capsys.readouterr().err) == (damaged is None)


@pytest.mark.parametrize(
    ("line", "message"),
    [('{"input_ids": [999]}', "token ID 999"), ('{"text": "\\ud800"}', "not a Unicode"), ('{"a": 1}', "cannot tell")],
)
def test_the_first_error_is_reported_and_leaves_nothing(write, load, tokenizer, monkeypatch, line, message):
    monkeypatch.setattr(preparation, "CHECKPOINT_SECONDS", 0)
    write("a.jsonl", f'{{"text": "fine"}}\n{line}\n{{"text": "\\udc00"}}\n{{broken\n')
    with pytest.raises(UsageError, match=f"line 2: .*{message}"):
        load("a.jsonl", tokenizer)
    assert not list(cache_root().glob("*.partial"))


def test_every_allowed_core_tokenises_and_reading_stays_close(tokenizer, monkeypatch):
    monkeypatch.setattr(lookahead, "available_cores", lambda: 3)
    batching, together, read = encoder.Encoder(tokenizer), threading.Barrier(3, timeout=WAIT_SECONDS), []
    encode = batching.encode_batch

    def in_threes(texts, **options):
        if texts:
            together.wait()
        return encode(texts, **options)

    monkeypatch.setattr(batching, "encode_batch", in_threes)
    steps = (read.append(at) or lookahead.Step(list, "yes " * at + "y", size=1 << 20) for at in range(30))
    for at, (step, known) in enumerate(lookahead.encode_ahead(steps, batching)):
        assert known.ids.tolist() == tokenizer(step.text, add_special_tokens=False)["input_ids"]
        assert len(read) <= at + 1 + 3 * lookahead.BATCHES_PER_CORE
    assert at == 29


def test_a_tokenizer_with_rules_of_its_own_is_called_for_each_text(write, load, tokenizer):
    class Upper(type(tokenizer)):
        def _encode_plus(self, text, *arguments, **options):
            return super()._encode_plus(text.replace("no", "NO"), *arguments, **options)

    tokenizer.__class__ = Upper
    assert load(write("a.txt", "no"), tokenizer).previews[0]["text"] == "<s>NO</s>"


def test_records_in_memory_give_the_examples_of_a_file(write, load, tokenizer):
    records = [{"text": words(30, seed)} for seed in range(5)] + [chat("q", "a")]
    data = load(write("a.jsonl", records), tokenizer, context=64, eval_data=write("b.txt", "other"))
    builder = text.TextBuilder(DataSettings(), tokenizer, "", 64, len(tokenizer), True, Notes())
    for _ in range(2):
        examples = map(text.decode_example, builder.convert([("here", record) for record in records]))
        assert [labels.tolist() for _, labels in examples] == [labels.tolist() for _, labels in data.train]
