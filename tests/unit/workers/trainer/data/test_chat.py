"""Rendering and masking chat examples."""

from itertools import groupby

import pytest

from isles.proto.errors import UsageError


def turns(*pairs):
    return [{"role": role, "content": content} for role, content in pairs]


def chatml(body="{{ m.content }}", start="", prompt="add_generation_prompt"):
    loop = "{% for m in messages %}<start>{{ m.role }}\n" + body + "<end>\n{% endfor %}"
    return start + loop + "{% if " + prompt + " %}<start>assistant\n{% endif %}"


CHAT = turns(("system", "Be brief"), ("user", "yes"), ("assistant", "yes"), ("user", "né?"), ("assistant", "né "))
TOOL_CHAT = {
    "conversations": [
        {"from": "human", "value": "Time?"},
        {"from": "function_call", "value": '{"name": "now", "arguments": {}}'},
        {"from": "observation", "value": "12:00"},
        {"from": "gpt", "value": "Noon"},
    ],
    "tools": '[{"name": "now", "description": "Read the clock"}]',
}
CALLS = "{{ m.content }}{% for c in m.tool_calls %}call {{ c.function.name }}{% endfor %}"
CALL_AS_TEXT = '<tool_call>\n{"name": "now", "arguments": {}}\n</tool_call><end>'
STRICT = chatml("{{ m.content if m.role == loop.cycle('user', 'assistant') else raise_exception('alternate') }}")
LLAMA = (
    "{{ bos_token }}{% for m in messages %}{% if m.role == 'assistant' %} {{ m.content | trim }} {{ eos_token }}"
    "{% else %}[INST] {{ m.content }} [/INST]{% endif %}{% endfor %}"
)
RESULT_INSIDE_CALL = (
    "{{ tools }}{% for m in messages %}{% if m.role != 'tool' %}<start>{{ m.role }}\n" + CALLS + "<end>"
    "{% if m.tool_calls and not loop.last %}{{ loop.nextitem.content }}<end>{% endif %}{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}<start>assistant\n{% endif %}"
)


def trained(data, tokenizer):
    runs = groupby(data.train[0][1].tolist(), lambda label: label != -100)
    return [tokenizer.decode(list(run)) for is_trained, run in runs if is_trained]


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (chatml(), ["yes<end>", "né <end>"]),
        (chatml("{{ m.content | trim }}", "{{ bos_token }}"), ["yes<end>", "né<end>"]),
        (chatml(prompt="true"), ["yes<end>", "né <end>"]),
        (chatml("{{ 'hm ' if loop.last and m.role == 'assistant' }}{{ m.content }}"), ["yes<end>", "hm né <end>"]),
        (chatml("{{ m.content }}{{ '!' if loop.last and m.role == 'user' }}"), ["yes<end>", "né <end>"]),
        (LLAMA, [" yes </s>", "né </s>"]),
    ],
    ids=["chatml", "trims", "always-prompts", "rewrites-replies", "rewrites-prompts", "llama"],
)
def test_only_replies_are_trained_in_version_1(template, expected, tokenizer, write, load):
    tokenizer.chat_template = template
    data = load(write("a.jsonl", [{"messages": CHAT}]), tokenizer, data_version=1)
    assert trained(data, tokenizer) == expected
    assert data.train[0][0].tolist() == tokenizer.apply_chat_template(CHAT)["input_ids"]


@pytest.mark.parametrize(
    ("template", "expected", "is_history_kept"),
    [
        (chatml(), ["yes<end>", "né <end>"], True),
        (chatml("{{ m.content | trim }}", "{{ bos_token }}"), ["yes<end>", "né<end>"], True),
        (chatml(prompt="true"), ["yes<end>", "né <end>"], True),
        (LLAMA, [" yes </s>", " né </s>"], True),
        (
            chatml("{{ 'hm ' if loop.last and m.role == 'assistant' }}{{ m.content }}"),
            ["hm yes<end>", "hm né <end>"],
            False,
        ),
        (chatml("{{ m.content }}{{ '!' if loop.last and m.role == 'user' }}"), ["yes<end>", "né <end>"], False),
        (chatml(prompt="false"), ["<start>assistant\nyes<end>", "<start>assistant\nné <end>"], True),
    ],
    ids=["chatml", "trims", "always-prompts", "llama", "rewrites-replies", "rewrites-prompts", "never-prompts"],
)
def test_text_after_the_generation_prompt_is_trained(template, expected, is_history_kept, tokenizer, write, load):
    tokenizer.chat_template = template
    data = load(write("a.jsonl", [{"messages": CHAT}]), tokenizer)
    ids = data.train[0][0].tolist()
    assert trained(data, tokenizer) == expected
    assert tokenizer.decode(ids).startswith(
        tokenizer.apply_chat_template(CHAT[:2], add_generation_prompt=True, tokenize=False) + expected[0]
    )
    assert (ids == tokenizer.apply_chat_template(CHAT)["input_ids"]) == is_history_kept


@pytest.mark.parametrize(
    ("template", "call"),
    [
        (chatml(CALLS, "{{ tools }}"), "call now<end>"),
        (RESULT_INSIDE_CALL, "call now<end>"),
        (chatml(), CALL_AS_TEXT),
        (STRICT, CALL_AS_TEXT),
    ],
    ids=["native", "result-inside-call", "drops-calls", "rejects-roles"],
)
def test_tool_calls_are_trained_and_results_are_not(template, call, tokenizer, write, load):
    tokenizer.chat_template = template
    data = load(write("a.jsonl", [TOOL_CHAT]), tokenizer)
    assert trained(data, tokenizer) == [call, "Noon<end>"]
    assert all(text in tokenizer.decode(data.train[0][0]) for text in ("Read the clock", "12:00"))
    assert ("tool use as plain text" in data.warnings[0]) == (call == CALL_AS_TEXT)


@pytest.mark.parametrize(
    "record",
    [
        {"messages": turns(("user", "A\n\nB"), ("assistant", "C</s>"))},
        {"Messages": turns(("User", "A\n\nB"), ("assistant", [{"type": "text", "text": "C"}]))},
        {"conversations": '[{"from": "human", "value": "A\\n\\nB"}, {"from": "gpt", "value": "C"}]'},
        {"instruction": "A", "input": "B", "output": "C"},
        {"instruction": "A", "context": "B", "response": "C"},
        {"prompt": turns(("user", "A\n\nB")), "completion": turns(("assistant", "C"))},
    ],
)
def test_chat_layouts_with_the_default_template(record, tokenizer, write, load):
    data = load(write("a.jsonl", [record]), tokenizer)
    assert tokenizer.decode(data.train[0][0]) == "<s>User:\nA\n\nB\n\nAssistant:\nC</s>\n\n"
    assert trained(data, tokenizer) == ["C</s>"]
    assert tokenizer.chat_template is None


def test_a_reply_with_weight_zero_is_not_trained(tokenizer, write, load):
    messages = [*CHAT[:2], {**CHAT[2], "weight": 0}, *CHAT[3:]]
    assert trained(load(write("a.jsonl", [{"messages": messages}]), tokenizer), tokenizer) == ["né </s>"]


def test_eos_is_added_if_the_template_has_no_end_of_turn(tokenizer, write, load):
    tokenizer.chat_template = "{% for m in messages %}{{ m.role }}:{{ m.content }}\n{% endfor %}"
    name = write("a.jsonl", [{"messages": CHAT}])
    assert trained(load(name, tokenizer, data_version=1), tokenizer) == ["yes\n", "né \n</s>"]
    tokenizer.chat_template += "{{ 'assistant:' if add_generation_prompt }}"
    data = load(name, tokenizer)
    assert trained(data, tokenizer) == ["yes\n</s>", "né \n</s>"]
    assert data.stop_token_ids == (tokenizer.eos_token_id,)


def test_the_date_in_a_template_is_fixed(tokenizer, write, load):
    tokenizer.chat_template = chatml(start='{{ strftime_now("%Y-%m-%d") }}')
    assert load(write("a.jsonl", [{"messages": CHAT}]), tokenizer).previews[0]["text"].startswith("2025-01-01")


def test_changed_and_unusable_chats_are_reported(tokenizer, write, load):
    tokenizer.chat_template = STRICT
    other = turns(("user", "Why?"), ("assistant", "So."))
    chats = [CHAT, other, CHAT[2:], CHAT[:2], turns(("user", [{"type": "image"}]), ("assistant", "A cat"))]
    assert load(write("a.jsonl", [{"messages": chat} for chat in chats]), tokenizer).warnings == (
        "Moved the system prompt to the user turn in 1 chat (no system role in template): a.jsonl, line 1.",
        "Skipped 1 row (rejected by the chat template: alternate): a.jsonl, line 3.",
        "Skipped 1 row (no assistant reply): a.jsonl, line 4.",
        "Skipped 1 row (a message has a part that is not text, such as an image): a.jsonl, line 5.",
    )


def test_a_template_that_drops_replies_is_refused(tokenizer, write, load):
    tokenizer.chat_template = chatml("")
    with pytest.raises(UsageError, match="leaves out the reply"):
        load(write("a.jsonl", [{"messages": CHAT}]), tokenizer)


def test_a_tokenizer_without_offsets(write, load):
    from transformers import ByT5Tokenizer

    tokenizer = ByT5Tokenizer()
    assert trained(load(write("a.jsonl", [{"messages": CHAT[:3]}]), tokenizer), tokenizer) == ["yes</s>"]


@pytest.mark.long
@pytest.mark.parametrize("model", ["HuggingFaceTB/SmolLM2-135M-Instruct", "distilbert/distilgpt2"])
def test_published_tokenizers(model, write, load):
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)
    data = load(write("a.jsonl", [{"messages": CHAT}]), tokenizer)
    assert trained(data, tokenizer) == [f"yes{tokenizer.eos_token}", f"né {tokenizer.eos_token}"]
