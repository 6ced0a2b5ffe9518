"""Preparing and caching datasets."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from isles.ops.cli.main import run
from isles.proto.errors import UsageError
from isles.workers.trainer.data import encoder
from isles.workers.trainer.data.storage.cache import cache_root, cached


@pytest.mark.parametrize("count", [9, 10, 16, 17, 1001, 70_001])
def test_every_token_is_in_exactly_one_window(count, load):
    np.lib.format.open_memmap("a.npy", "w+", np.int64, (count,))[:] = np.arange(count)
    data = load("a.npy", context=8, vocab_size=count)
    examples = [*data.train, *data.validation]
    assert sorted(np.concatenate([ids for ids, _ in examples])) == list(range(count))
    assert all(2 <= len(ids) <= 8 and ids.dtype == np.int64 and (ids == labels).all() for ids, labels in examples)
    assert data.num_tokens == sum(len(ids) for ids, _ in data.train)
    assert len(data.validation) == max(1, round(len(examples) / 20))


def test_a_long_document_is_tokenised_as_if_whole(tokenizer, write, load, monkeypatch):
    monkeypatch.setattr(encoder, "PIECE_CHARS", 17)
    text = "yes yes, yes\n" * 50
    assert load(write("a.txt", text), tokenizer).train[0][0].tolist() == tokenizer(text + "</s>")["input_ids"]


@pytest.mark.parametrize("end", ["", "</s>", "</s>\n"])
def test_bos_and_eos_are_added_once(end, tokenizer, write, load):
    ids, labels = load(write("a.jsonl", [{"prompt": "Ok?", "completion": f" yes{end}"}]), tokenizer).train[0]
    assert (tokenizer.decode(ids), tokenizer.decode(labels[labels != -100])) == ("<s>Ok? yes</s>", " yes</s>")
    ids, _ = load(write("b.jsonl", [{"text": f"<s>a{end}"}, {"text": "b"}]), tokenizer).train[0]
    assert tokenizer.decode(ids) == "<s>a</s><s>b</s>"


def test_truncated_and_skipped_rows_are_reported(write, load):
    data = load(write("a.csv", "prompt,completion\na,b\nc,defgh\nlong,x\nempty,\n"), context=4)
    labels = sorted(labels.tolist() for _, labels in [*data.train, *data.validation])
    assert labels == [[-100, *b"b\n"], [-100, *b"def"]]
    assert data.warnings == (
        "Truncated 1 row (longer than 4 tokens; raise --context): a.csv, line 3.",
        "Skipped 1 row (no trained token in the first 4; raise --context): a.csv, line 4.",
        "Skipped 1 row (empty completion): a.csv, line 5.",
    )


def test_given_labels_are_kept_and_padding_is_removed(write, load):
    record = {"input_ids": [0, 6, 7, 0], "labels": [-100, -100, 7, -100], "attention_mask": [1, 1, 1, 0]}
    ids, labels = load(write("a.jsonl", [record])).train[0]
    assert (ids.tolist(), labels.tolist()) == ([0, 6, 7], [-100, -100, 7])


def test_flags_decide_an_ambiguous_layout(write, load):
    write("a.csv", "text,prompt,completion,Body\nt,p,c,b\n")
    with pytest.raises(UsageError, match=r"'completion', 'Body'.*--layout text or --layout prompt_completion"):
        load("a.csv")
    assert load("a.csv", layout="prompt_completion").previews[0]["text"] == "pc\n"
    assert load("a.csv", text_column="body").previews[0]["text"] == "b\n"
    assert load("a.csv", prompt_column="Body", completion_column="text").previews[0]["text"] == "bt\n"
    with pytest.raises(UsageError, match="does not use column 'prompt'"):
        load("a.csv", text_column="body", prompt_column="prompt")


def test_the_cache_follows_data_context_template_and_vocabulary(tokenizer, write, load):
    write("a.csv", "instruction,output\na,word one\n")
    digests = [load("a.csv", tokenizer).digest, load("a.csv", tokenizer, context=24).digest]
    tokenizer.chat_template = "{% for m in messages %}{{ m.content }}<end>{% endfor %}"
    digests.append(load("a.csv", tokenizer).digest)
    tokenizer.add_tokens(["word"])
    digests.append(load("a.csv", tokenizer).digest)
    os.utime(write("a.csv", "instruction,output\na,word two\n"), (0, 0))
    assert len({*digests, load("a.csv", tokenizer).digest}) == 5


def test_the_tokenizer_is_not_modified(tokenizer, write, load):
    tokenizer.backend_tokenizer.enable_truncation(2)
    before = tokenizer.backend_tokenizer.to_str()
    assert load(write("a.txt", "abc"), tokenizer).num_tokens == 5
    assert tokenizer.backend_tokenizer.to_str() == before


def test_concurrent_callers_build_once():
    builds = []
    with ThreadPoolExecutor(4) as pool:
        results = pool.map(lambda _: cached("key", lambda folder: builds.append(folder) or {"a": 1})[1], range(4))
    assert (list(results), len(builds)) == ([{"a": 1}] * 4, 1)


def test_a_killed_build_is_replaced():
    code = "import os; from isles.workers.trainer.data.storage.cache import cached; "
    code += "cached('key', lambda folder: (folder / 'half').touch() or os.kill(os.getpid(), 9))"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == -9
    folder, metadata = cached("key", lambda _: {"a": 1})
    assert (metadata, os.listdir(folder)) == ({"a": 1}, ["entry.json"])


def test_a_truncated_entry_is_rebuilt(write, load):
    load(write("a.txt", "abc"))
    next(cache_root().glob("*/train.data")).write_bytes(b"")
    assert load("a.txt").train[0][0].tolist() == list(b"abc\n")


def test_an_unusable_cache_folder_names_the_variable(write, load):
    Path("hf").touch()
    with pytest.raises(UsageError, match="Set HF_HOME"):
        load(write("a.txt", "abc"))


def test_the_command_shows_whole_records(write, capsys):
    write("a.jsonl", [{"prompt": "p" * 5000, "completion": "c\x1b"}] * 3 + [{}])
    assert run(["data", "a.jsonl", "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert (report["layout"], report["num_examples"], report["num_skipped_rows"]) == ("prompt_completion", 3, 1)
    assert report["examples"][0]["text"] == "p" * 5000 + "c\x1b\n"
    assert run(["data", "a.jsonl", "--layout", "PROMPT_COMPLETION"]) == 0
    assert "[[c\\x1b\n]]" in capsys.readouterr().out


def test_help_imports_no_tensor_library():
    code = "import sys; from isles.ops.cli.main import run; "
    code += "sys.exit(run(['data', '--help']) or bool({'numpy', 'torch'} & set(sys.modules)))"
    subprocess.run([sys.executable, "-c", code], check=True)
