"""Data version 1 gives the examples of commit a192928, with which its stored runs resume.

The digests were computed by that commit's `load_text`. Never edit them.
"""

import pytest

TURN = "<start>{{ m.role }}\n"
PROMPT = "{% if add_generation_prompt %}<start>assistant\n{% endif %}"
CALLS = "{% for c in m.tool_calls %}call {{ c.function | tojson }}{% endfor %}"


def loop(body):
    return "{% for m in messages %}" + body + "{% endfor %}"


TEMPLATES = {
    "none": None,
    "no tools": loop(TURN + "{{ m.content }}<end>\n") + PROMPT,
    "tools": "{{ strftime_now('%Y') }}{{ tools | tojson }}" + loop(TURN + "{{ m.content }}" + CALLS + "<end>") + PROMPT,
    "last reasoning": loop(TURN + "{{ m.reasoning_content ~ '|' if loop.last }}{{ m.content }}<end>") + PROMPT,
    "other last token": loop(TURN + "{{ m.content | trim }}{{ eos_token if loop.last else '<end>' }}") + PROMPT,
    "next role": loop(TURN + "{{ m.content }}") + PROMPT,
    "plain text": loop("{{ m.role }}: {{ m.content }}\n") + "{{ 'assistant: ' if add_generation_prompt }}",
    "no system": loop("{% if m.role != 'system' %}" + TURN + "{{ m.content }}<end>{% endif %}") + PROMPT,
    "named": {
        "default": loop(TURN + "{{ m.content }}<end>") + PROMPT,
        "tool_use": "{{ tools | tojson }}" + loop(TURN + "{{ m.content }}" + CALLS + "</s>") + PROMPT,
    },
}
CALL = {"type": "function", "function": {"name": "now", "arguments": {"zone": "UTC"}}}
RECORDS = [
    {
        "messages": [
            {"role": "system", "content": "Be brief"},
            {"role": "user", "content": "Ready?"},
            {"role": "assistant", "content": "yes", "reasoning_content": "I am."},
            {"role": "user", "content": "Sûr?"},
            {"role": "assistant", "content": "no", "weight": 0},
            {"role": "user", "content": "Again"},
            {"role": "assistant", "content": "<think>Hm</think> yes </s>", "reasoning_content": "Still."},
            {"role": "user", "content": "Thanks"},
        ]
    },
    {
        "messages": [
            {"role": "user", "content": "Time?"},
            {"role": "assistant", "tool_calls": [CALL, CALL]},
            {"role": "tool", "content": "12:00"},
            {"role": "tool", "content": "12:01"},
            {"role": "assistant", "content": "Noon"},
        ],
        "tools": [{"name": "now", "description": "Read the clock"}],
    },
    {"instruction": "Count", "output": "one two " * 100},
    {"instruction": "Too long " * 100, "output": "Skipped"},
    {"prompt": "Say ", "completion": "yes"},
    {"text": "A document. " * 50},
    *({"instruction": f"Double {number}", "output": str(2 * number)} for number in range(40)),
]
GOLDEN = {
    "none": ("37eee6a8983383f2", 2772),
    "no tools": ("645e5e9c069e4869", 2689),
    "tools": ("4ba5d06f3c3857e5", 2824),
    "last reasoning": ("59a4bb861ddd4573", 2640),
    "other last token": ("21ede2cb1883ccb1", 2599),
    "next role": ("f3669c0c39173a59", 2550),
    "plain text": ("1ccb5a87d5523917", 2638),
    "no system": ("28b15b25ded1ebda", 2586),
    "named": ("ee9c7357cc26f6bb", 2508),
    "bytes": ("88505d1565a01f12", 2699),
    "byt5": ("35c93fdb2ec7be99", 2734),
}


def fingerprint(data):
    """Return the digest of the examples, and the number of tokens left after holding some out."""
    return data.digest[:16], data.num_tokens


@pytest.mark.long
@pytest.mark.parametrize("name", TEMPLATES)
def test_the_examples_of_a_template_are_unchanged(name, tokenizer, write, load):
    tokenizer.chat_template = TEMPLATES[name]
    assert fingerprint(load(write("a.jsonl", RECORDS), tokenizer, 400, data_version=1)) == GOLDEN[name]


def test_the_examples_of_tokenizers_without_offsets_are_unchanged(write, load):
    from transformers import ByT5Tokenizer

    assert fingerprint(load(write("a.jsonl", RECORDS), None, 400, data_version=1)) == GOLDEN["bytes"]
    assert fingerprint(load("a.jsonl", ByT5Tokenizer(), 400, data_version=1)) == GOLDEN["byt5"]


def test_the_stop_tokens_are_those_that_were_trained(tokenizer, write, load):
    tokenizer.chat_template = TEMPLATES["no tools"]
    data = load(write("a.jsonl", RECORDS[:2]), tokenizer, data_version=1)
    assert data.stop_token_ids == (tokenizer.convert_tokens_to_ids("<end>"),)
