"""Preferences, labels, flags, reasoning and media decide what is trained, and unused fields are named."""

import csv
import io
import json

import pytest

from isles.ops.cli.main import run
from isles.proto.errors import UsageError
from isles.workers.trainer.data.notes import FIELDS_MAX, Notes, RecordError
from isles.workers.trainer.data.records.layouts import Chat, Completion, Layouts, is_trained
from isles.workers.trainer.data.settings import DataSettings


def user(content, **fields):
    return {"role": "user", "content": content, **fields}


def reply(content, **fields):
    return {"role": "assistant", "content": content, **fields}


def convert(record, **settings):
    notes = Notes()
    return Layouts(DataSettings(**settings), notes).convert(record, "line 1")[1], " ".join(notes.sentences())


def marked(content):
    """Return the text of a record with its trained parts in brackets."""
    if isinstance(content, Completion):
        return f"{content.prompt}[{content.completion}]"
    return "|".join(f"[{turn['content']}]" if is_trained(turn) else turn["content"] for turn in content.messages)


def answers(data):
    return [part["text"].strip() for record in data.previews for part in record["parts"] if part["trained"]]


def as_csv(*rows):
    text = io.StringIO()
    csv.writer(text).writerows(rows)
    return text.getvalue()


HISTORY = [user("Hi"), reply("Hello"), user("Q")]
GOOD, BAD = [reply("good")], [reply("bad")]
SHAREGPT = [{"from": {"user": "human", "assistant": "gpt"}[m["role"]], "value": m["content"]} for m in HISTORY]
TRANSCRIPT = "\n\nHuman: Q\n\nAssistant:"
PAIRS = {
    "text": ({"prompt": "Q", "chosen": " good", "rejected": " bad"}, "Q[ good]"),
    "text-implicit": ({"chosen": "It is blue", "rejected": "It is black"}, "It is[ blue]"),
    "text-repeats-prompt": ({"prompt": "Q:", "chosen": "Q: good", "rejected": "Q: bad"}, "Q:[ good]"),
    "no-spaces": ({"chosen": "天空是蓝色", "rejected": "天空是绿色"}, "天空是[蓝色]"),
    "transcript": ({"chosen": f"{TRANSCRIPT} I can", "rejected": f"{TRANSCRIPT} I won't"}, f"{TRANSCRIPT}[ I can]"),
    "boolean-words": ({"prompt": "Q", "chosen": "False", "rejected": "True"}, "Q[False]"),
    "no-rejected-value": ({"prompt": "Q", "chosen": "good", "rejected": None}, "Q[good]"),
    "question": ({"system": "S", "question": "Q", "chosen": "good", "rejected": "bad"}, "S|Q|[good]"),
    "alpaca": ({"instruction": "Q", "input": "I", "chosen": "good", "rejected": "bad"}, "Q\n\nI|[good]"),
    "suffixed": ({"instruction": "Q", "chosen_response": "good", "rejected_response": "bad"}, "Q|[good]"),
    "chat": ({"prompt": HISTORY, "chosen": GOOD, "rejected": BAD}, "Hi|Hello|Q|[good]"),
    "chat-implicit": ({"chosen": HISTORY + GOOD, "rejected": HISTORY + BAD}, "Hi|Hello|Q|[good]"),
    "chat-repeats-prompt": ({"prompt": HISTORY, "chosen": HISTORY + GOOD, "rejected": BAD}, "Hi|Hello|Q|[good]"),
    "chat-text-answers": ({"prompt": HISTORY, "chosen": "good", "rejected": "bad"}, "Hi|Hello|Q|[good]"),
    "text-prompt": ({"prompt": "Q", "chosen": GOOD, "rejected": BAD}, "Q|[good]"),
    "diverges-early": ({"chosen": HISTORY + GOOD, "rejected": HISTORY[:1] + BAD}, "Hi|[Hello]|Q|[good]"),
    "all-three": (
        {"prompt": "Q", "chosen": HISTORY + GOOD, "rejected": HISTORY + BAD, "messages": HISTORY + GOOD},
        "Hi|Hello|Q|[good]",
    ),
    "ends-with-rejected": ({"messages": HISTORY + BAD, "chosen": GOOD, "rejected": BAD}, "Hi|Hello|Q|[good]"),
    "sharegpt": (
        {"conversations": SHAREGPT, "chosen": {"from": "gpt", "value": "good"}, "rejected": BAD[0]},
        "Hi|Hello|Q|[good]",
    ),
    "openai": (
        {"input": {"messages": HISTORY, "tools": []}, "preferred_output": GOOD, "non_preferred_output": BAD},
        "Hi|Hello|Q|[good]",
    ),
    "cells": ({"prompt": json.dumps(HISTORY), "chosen": repr(GOOD), "rejected": repr(BAD)}, "Hi|Hello|Q|[good]"),
}


@pytest.mark.parametrize("name", PAIRS)
def test_a_preference_pair_trains_only_its_chosen_answer(name):
    record, expected = PAIRS[name]
    content, warnings = convert(record)
    assert marked(content) == expected
    assert "TRL's DPOTrainer with IslesCallback" in warnings
    assert "Ignored" not in warnings


@pytest.mark.parametrize(
    ("record", "settings"),
    [
        ({"prompt": "Q", "chosen": HISTORY + GOOD, "rejected": HISTORY + BAD}, {"completion_column": "chosen"}),
        ({"prompt": HISTORY, "completion": HISTORY + GOOD}, {}),
        ({"instruction": "Q", "chosen": "good", "rejected": "bad", "history": [["Hi", "Hello"]]}, {}),
        ({"messages": HISTORY + GOOD, "label": True}, {}),
    ],
)
def test_the_history_of_a_preferred_answer_is_neither_repeated_nor_trained(record, settings):
    assert marked(convert(record, **settings)[0]) == "Hi|Hello|Q|[good]"


@pytest.mark.parametrize("record", [{"text": "bad"}, {"prompt": "Q", "chosen": "good", "rejected": "bad"}])
def test_a_named_label_column_applies_to_every_layout(record):
    assert convert(record | {"ok": True}, label_column="ok")[0]
    with pytest.raises(RecordError, match="'ok' marks the answer as bad"):
        convert(record | {"ok": False}, label_column="ok")


def test_flags_select_the_columns_of_a_pair():
    record = {"ask": "Q", "chosen": "Bay 4", "rejected": "Look"}
    with pytest.raises(RecordError, match=r"without a prompt.*--prompt-column"):
        convert(record)
    assert marked(convert(record, prompt_column="ask", layout="instruction")[0]) == "Q|[Bay 4]"
    content, warnings = convert(record, prompt_column="ask", completion_column="rejected")
    assert (marked(content), "column 'chosen'" in warnings) == ("Q[Look]", True)
    assert marked(convert(PAIRS["sharegpt"][0], layout="sharegpt")[0]) == "Hi|Hello|Q|[good]"


@pytest.mark.parametrize(
    ("good", "bad"), [(True, False), (1, 0), (1.0, 0.0), (1, -1), ("TRUE", " False"), ("yes", "no"), ("WAHR", "FALSCH")]
)
@pytest.mark.parametrize("column", ["label", "kto_tag", "Chosen"])
def test_answers_labelled_as_bad_are_not_trained(column, good, bad, write, load):
    rows = [("prompt", "completion", column), ("Q", "bad", bad), ("Q", "good", good)]
    chats = [{"messages": [user("Q"), reply(answer)], column: label} for _, answer, label in rows[1:]]
    may_be_class = column == "label" and str(good) not in ("True", "TRUE", "WAHR")
    for name in (write("a.csv", as_csv(*rows)), write("a.jsonl", chats)):
        data = load(name, label_column=column if may_be_class else "")
        assert (answers(data), data.counts["num_skipped_rows"]) == (["good"], 1)
        assert "TRL's KTOTrainer with IslesCallback" in data.warnings[0]


def test_a_column_of_classes_is_named_and_skips_nothing(write, load):
    data = load(write("a.csv", "question,answer,label\nQ,a,0\nQ,b,1\nQ,c,2\n"))
    assert answers(data) == ["a", "b", "c"]
    assert data.warnings[0].startswith("Ignored the column 'label' (first at a.csv, line 2).")


def test_a_missing_label_does_not_turn_the_others_off(write, load):
    assert answers(load(write("a.csv", "question,answer,kto_tag\nQ,a,0\nQ,b,1\nQ,c,N/A\nQ,d,\n"))) == ["b", "c", "d"]


def test_the_label_column_can_be_named_or_turned_off(write, load):
    write("a.csv", "prompt,completion,label,ok\nQ,a,0,1\nQ,b,1,0\n")
    assert answers(load("a.csv", label_column="OK")) == ["a"]
    assert answers(load("a.csv", label_column="none")) == ["a", "b"]
    assert answers(load("a.csv", prompt_column="completion", completion_column="label")) == ["0", "1"]
    with pytest.raises(UsageError, match="'okay' is missing"):
        load("a.csv", label_column="okay")
    with pytest.raises(UsageError, match="line 2: the column 'ok' holds 'maybe'"):
        load(write("b.csv", "prompt,completion,ok\nQ,a,maybe\n"), label_column="ok")


@pytest.mark.parametrize(
    "flag",
    [
        *({name: 0} for name in ("weight", "loss_weight", "loss_mask")),
        *({name: False} for name in ("train", "training", "loss")),
        {"weight": "0"},
        {"weight": -0.5},
        {"masked": True},
        {"weight": 1, "train": "false"},
    ],
    ids=str,
)
def test_a_reply_that_is_flagged_is_history(flag):
    content, warnings = convert({"messages": [user("Hi", train=False), reply("Hello", **flag), user("Q"), *GOOD]})
    assert (marked(content), content.messages[1], warnings) == ("Hi|Hello|Q|[good]", reply("Hello", weight=0), "")
    with pytest.raises(RecordError, match="no reply is marked to be trained"):
        convert({"messages": [user("Hi"), reply("Hello", **flag)]})


@pytest.mark.parametrize(
    "partly",
    [
        reply("Hello", train_detail=[{"begin_offset": 0, "end_offset": 2, "train": False}]),
        reply([{"type": "text", "text": "Hel", "train": False}, {"type": "text", "text": "lo"}]),
    ],
)
def test_a_reply_with_an_excluded_part_is_left_out(partly):
    content, warnings = convert({"messages": [user("Hi"), partly, user("Q"), *GOOD]})
    assert (marked(content), "Left out a reply" in warnings) == ("Hi|Hello|Q|[good]", True)


def test_flags_that_cannot_be_obeyed_are_reported():
    content, warnings = convert({"messages": [user("Q", train=True), reply("good", weight=0.5)]})
    assert marked(content) == "Q|[good]"
    assert "only the assistant's replies are trained" in warnings
    assert "no loss weights" in warnings


def test_a_loss_mask_is_obeyed():
    assert convert({"input_ids": [5, 6, 7], "loss_mask": [0, 1, 0]})[0].mask.tolist() == [False, True, False]


@pytest.mark.parametrize(
    "message",
    [
        *(reply("A", **{name: "R"}) for name in ("reasoning_content", "reasoning", "thinking")),
        reply("A", reasoning_content="", reasoning="R", thinking="R"),
        reply([{"type": "thinking", "thinking": "R", "signature": "x"}, {"type": "text", "text": "A"}]),
        reply([{"type": "reasoning", "value": "R"}, {"type": "text", "value": "A"}]),
        reply([{"type": "reasoning", "text": "R", "image": None}, {"type": "output_text", "text": "A"}]),
        reply([{"type": "thinking", "thinking": [{"type": "text", "text": "R"}]}, "A"]),
    ],
)
def test_reasoning_has_one_field(message):
    content, warnings = convert({"messages": [user("Q", thinking=None), message]})
    assert (content.messages, warnings) == ([user("Q"), reply("A", reasoning_content="R")], "")


def test_inline_reasoning_stays_in_the_content():
    call = {"from": "function_call", "value": '<think>R</think>{"name": "now", "arguments": {}}'}
    messages = convert([user("Q"), call, reply("<think>R</think>A")])[0].messages
    assert [message["content"] for message in messages[1:]] == ["<think>R</think>", "<think>R</think>A"]
    assert messages[1]["tool_calls"][0]["function"]["name"] == "now"


def test_anthropic_and_openai_tool_use_give_the_same_chat():
    schema = {"type": "object", "properties": {"city": {"type": "string"}}}
    use = {"type": "tool_use", "id": "c1", "name": "time", "input": {"city": "Oslo"}}
    anthropic = {
        "system": [{"type": "text", "text": "S", "cache_control": {"type": "ephemeral"}}],
        "tools": [{"name": "time", "input_schema": schema}],
        "messages": [
            user("Q"),
            reply([{"type": "text", "text": "Wait"}, use]),
            user([{"type": "tool_result", "tool_use_id": "c1", "content": [{"type": "text", "text": "12"}]}]),
            reply("Noon"),
        ],
    }
    call = {"id": "c1", "type": "function", "function": {"name": "time", "arguments": {"city": "Oslo"}}}
    result = {"role": "tool", "tool_call_id": "c1", "name": "time", "content": "12"}
    messages = [{"role": "system", "content": "S"}, user("Q"), reply("Wait", tool_calls=[call]), result, reply("Noon")]
    tools = [{"type": "function", "function": {"name": "time", "parameters": schema}}]
    assert convert(anthropic) == convert({"messages": messages, "tools": tools}) == (Chat(messages, tools), "")


def test_a_tool_result_keeps_all_of_its_data():
    found = [{"text": "Bay 4", "score": 1}]
    assert (
        json.loads(convert([user("Q"), {"role": "tool", "content": found}, *GOOD])[0].messages[1]["content"]) == found
    )


@pytest.mark.parametrize(
    "record",
    [
        {"messages": [user("<image>Q"), *GOOD], "images": ["a.jpg"]},
        {"conversations": [user("Q"), *GOOD], "image": "a.jpg"},
        {"instruction": "Q", "output": "A", "videos": '["a.mp4"]'},
        {"question": "Q", "answer": "A", "photo": {"bytes": b"1", "path": None}},
        {"question": "Q", "answer": "A", "file_name": "a.png"},
        {"prompt": "Q", "chosen": "good", "rejected": "bad", "images": ["a.jpg"]},
        {"prompt": [{"type": "image"}, {"type": "text", "text": "Q"}], "completion": "A"},
        {"messages": [user("Q", images=["a.jpg"]), *GOOD]},
        {"messages": [user([{"type": "image_url", "image_url": {"url": "a.jpg"}}]), *GOOD]},
        {"messages": [user([{"type": "image", "text": "", "index": 0}]), *GOOD]},
        {"messages": [user([{"type": "image_url", "value": "a.jpg"}]), *GOOD]},
        {"messages": [user([{"image": "a.jpg"}, {"text": "Q"}]), *GOOD]},
        {"messages": [user([{"type": "tool_result", "content": [{"type": "image"}]}]), *GOOD]},
    ],
)
def test_a_chat_with_media_is_refused(record):
    with pytest.raises(RecordError, match="image"):
        convert(record)


def test_empty_and_harmless_fields_are_not_reported():
    record = {"": "0", "id": 7, "messages": [user("Q", id=1), *GOOD], "images": [], "score": float("nan"), "tags": "[]"}
    assert convert(record) == (Chat([user("Q", id=1), *GOOD], []), "")


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize(
    ("record", "name"),
    [
        ({"text": "T", "label": 0}, "label"),
        ({"text": "T", "Text": "U"}, "text"),
        ({"text": "T", "question": "Q", "answer": "A"}, "answer"),
        ({"instruction": "Q", "output": "A", "response": "B"}, "response"),
        ({"instruction": "Q", "input": "I", "context": "C", "output": "A"}, "context"),
        ({"prompt": "Q", "completion": "A", "tools": [{"name": "now"}]}, "tools"),
        ({"prompt": HISTORY, "completion": GOOD, "input": "I"}, "input"),
        ({"messages": [{"role": "system", "content": "S"}, user("Q"), *GOOD], "system": "other"}, "system"),
        ({"messages": [user("Q"), *GOOD], "chat_template_kwargs": {"enable_thinking": False}}, "chat_template_kwargs"),
        ({"messages": [user("Q", name="Ann"), *GOOD]}, "name"),
        ({"messages": [user("Q", value="other"), *GOOD]}, "value"),
        ({"messages": [user("Q"), reply("A", reasoning_content="R", thinking="other")]}, "thinking"),
        ({"messages": [user("Q"), reply("", tool_calls=[{"name": "now", "kwargs": {"a": 1}}])]}, "kwargs"),
        ({"input_ids": [5, 6], "position_ids": [0, 0]}, "position_ids"),
    ],
)
def test_an_unused_field_is_named(record, name, version):
    assert f"{name!r} (first at line 1)" in convert(record, data_version=version)[1]


def test_the_number_of_named_fields_is_bounded():
    warning = convert({"text": "T", **{f"field{number}": 1 for number in range(1000)}})[1]
    assert (warning.count("'field"), "and more" in warning) == (FIELDS_MAX, True)


def test_the_command_shows_warnings_from_the_cache_too(write, capsys):
    write("a.json", json.dumps({"system": "S", "data": [{"text": "T", "topic\x1b": "ships"}]}))
    for _ in range(2):
        assert run(["data", "a.json"]) == 0
        output = capsys.readouterr().out
        assert "Warning: Ignored the column 'topic\\x1b' (first at a.json, line 1, record 1)." in output
        assert "Warning: Ignored the field 'system'" in output
