"""Each source of a mixture has its own layout and columns, and a lone text column needs no flag."""

import gzip
import json
from pathlib import Path

import numpy as np
import pytest

from isles.proto.errors import ConfigError, UsageError

both_ways = pytest.mark.parametrize("streaming", [False, True], ids=["prepared", "streamed"])


def texts(data):
    return {preview["text"].strip() for preview in data.previews}


@pytest.fixture
def three(write):
    """Return sources that each need other flags."""
    write("web.jsonl", [{"title": "no", "body": "web"}] * 9)
    write("faq.jsonl", [{"ticket": "why?", "reply": "so", "body": "no"}] * 9)
    write("ids.bin", np.array(list(b"tokens") * 8, "<u4").tobytes())
    flags = {
        "layout": "auto\nprompt_completion\nauto",
        "text_column": "body\n\n",
        "prompt_column": "\nticket\n",
        "completion_column": "\nreply\n",
        "token_dtype": "uint16\nuint16\nuint32",
    }
    return {"data": "web.jsonl\nfaq.jsonl\nids.bin", **flags}


@both_ways
@pytest.mark.parametrize("eval_data", ["", "held.jsonl"])
def test_each_source_is_read_with_its_own_flags(three, streaming, eval_data, write, load):
    write("held.jsonl", [{"title": "no", "body": "held"}])
    data = load(**three, streaming=streaming, eval_data=eval_data, data_weights="1,1,1")
    assert texts(data) - {"held"} == {"web", "why?so", "tokens" * 8}
    assert not eval_data or [bytes(ids.tolist()) for ids, _ in data.validation] == [b"held\n"]
    assert not streaming or "more layout" not in " ".join(data.warnings)


def test_streamed_blocks_keep_the_flags_of_their_source(three, write, load):
    write("held.jsonl", [{"body": "held"}])
    sources = load(**three, streaming=True, eval_data="held.jsonl").mixture.sources
    firsts = [np.frombuffer(next(source.blocks(0, 0, 1)).examples[0], "<i4") for source in sources]
    assert [bytes(np.maximum(ids, ~ids)[:3].tolist()) for ids in firsts] == [b"web", b"why", b"tok"]


def test_flags_must_fit_the_sources(three, load):
    with pytest.raises(ConfigError, match=r"2 values of --layout for 3 of --data.*with auto"):
        load(**three | {"layout": "text\ntext"})
    with pytest.raises(ValueError, match="should be one of auto, text"):
        load(**three | {"layout": "text\ntxet\ntext"})
    with pytest.raises(UsageError, match="repeat a flag to give each --data its own value"):
        load(three["data"], text_column="title")


LONE = {
    "stack.jsonl": [{"hexsha": "ab12", "path": "a.py", "licenses": ["mit"], "content": text} for text in "ab"],
    "code.jsonl": [{"id": "x", "Code": text, "stars": 3, "forks": None} for text in ("", "a", "b")],
    "wrapped.json": json.dumps({"data": [{"body": "a"}, {"body": "b"}]}),
    "scores.csv": "score,sentence\n0.5,a\nNaN,\n#DIV/0!,b\n",
    "single.csv": "sentence\na\nb\n",
}


@pytest.mark.parametrize(
    ("name", "streaming"), [(name, streaming) for name in LONE for streaming in (False, True)[: 1 + (".json" in name)]]
)
def test_a_lone_text_column_needs_no_flag(name, streaming, write, load):
    data = load(write(name, LONE[name]), streaming=streaming, eval_data=write("held.txt", "held"))
    assert texts(data) - {"held"} == {"a", "b"}
    with pytest.raises(UsageError, match="cannot tell what to train on"):
        load(name, data_version=2)


def test_a_single_column_may_have_delimiters_in_its_cells(write, load):
    assert texts(load(write("a.csv", 'sentence\na;b\n"c,d"\ne\n'))) == {"a;b", "c,d", "e"}


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("two.jsonl", [{"title": "a", "body": ""}, {"title": "a", "body": "b"}]),
        ("nested.jsonl", [{"title": "a", "paragraphs": ["b"]}]),
        ("prompt.jsonl", [{"question": "a", "content": "b"}]),
        ("caption.jsonl", [{"image": "a.png", "content": "b"}]),
        ("stray.jsonl", [{"generator": "v1"}, {"text": "a"}]),
        ("headless.csv", "The tide turns\nat six\n"),
    ],
)
def test_a_column_is_not_guessed(name, content, write, load):
    with pytest.raises(UsageError, match="cannot tell what to train on"):
        load(write(name, content))


@pytest.mark.long
@both_ways
def test_a_copy_of_the_training_data_is_no_validation_set(streaming, write, load):
    rows = [{"prompt": f"{number:03}?", "completion": "yes"} for number in range(200)]
    write("a.jsonl", rows[:100])
    write("copy.jsonl", rows[:100])
    for name in ("copy.jsonl", write("copy.jsonl.gz", gzip.compress(Path("a.jsonl").read_bytes()))):
        with pytest.raises(UsageError, match=r"names all files|also in the validation data"):
            load("a.jsonl", eval_data=name, streaming=streaming)
    for first, count in ((90, 90), (100, 100)):
        data = load("a.jsonl", eval_data=write("part.jsonl", rows[first:110]), streaming=streaming)
        assert (len(data.train), bool(data.warnings)) == (count, count < 100)


@both_ways
def test_a_token_that_the_model_has_no_row_for_is_named(streaming, tokenizer, write, load):
    size = len(tokenizer)
    tokenizer.add_tokens(["<new>"])
    with pytest.raises(UsageError, match=r"added token '<new>'.*resize_token_embeddings"):
        load(write("a.jsonl", [{"text": "a <new>"}]), tokenizer, vocab_size=size, streaming=streaming)
