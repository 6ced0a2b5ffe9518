"""Stop tokens, reasoning and tool syntax under each convention that chat templates follow."""

from itertools import groupby

import pytest

PROMPT = "{% if add_generation_prompt %}<start>assistant:{% endif %}"
HEADER = "<start>{{ m.role }}:"
CALLS = "{% for c in m.tool_calls %}<call>{{ c.function.name }}{{ c.function.arguments | tojson }}</call>{% endfor %}"
OWN_REASONING = "{{ '<muse>' ~ m.reasoning_content ~ '</muse>' if m.reasoning_content and loop.last }}"
TOOLS = [{"name": "now", "description": "Read the clock"}]


def loop(body):
    return "{% for m in messages %}" + body + "{% endfor %}"


def user(text):
    return {"role": "user", "content": text}


def reply(text, **fields):
    return {"role": "assistant", "content": text, **fields}


def calls(*names, **fields):
    return reply("", tool_calls=[{"id": f"id_{name}", "name": name, "arguments": {"n": 1}} for name in names], **fields)


def result(text, name="now"):
    return {"role": "tool", "content": text, "tool_call_id": f"id_{name}"}


@pytest.fixture
def prepare(tokenizer, write, load):
    """Return the data, and each example as text with the trained parts in brackets."""
    tokenizer.add_tokens(["<user>", "<bot>", "<tool>", "<call>", "</call>", "<wait>", "<done>"], special_tokens=True)

    def prepare(template, *chats, tools=(), context=1024):
        tokenizer.chat_template = template
        name = write("a.jsonl", [{"messages": chat, "tools": list(tools)} for chat in chats])
        data = load(name, tokenizer, context, eval_data=write("b.jsonl", [{"text": "Validation"}]))
        return data, [marked(example, tokenizer) for example in data.train]

    return prepare


def marked(example, tokenizer):
    runs = groupby(zip(*example, strict=True), lambda pair: pair[1] != -100)
    parts = ((is_trained, tokenizer.decode([token for token, _ in run])) for is_trained, run in runs)
    return "".join(f"[{text}]" if is_trained else text for is_trained, text in parts)


def causes(data):
    return [warning.partition(" chat")[0] for warning in data.warnings if " chat" in warning]


@pytest.mark.parametrize(
    ("template", "expected", "stops"),
    [
        (
            loop(HEADER + "{{ m.content }}" + CALLS + "<done><end>") + PROMPT,
            ['<call>now{"n": 1}</call><done><end>', "A<done><end>", "B<done><end>"],
            {"<end>"},
        ),
        (
            loop("{{ {'user': '<user>', 'tool': '<tool>'}.get(m.role, '<bot>') }}{{ m.content }}" + CALLS)
            + "{{ '<bot>' if add_generation_prompt }}",
            ['<call>now{"n": 1}</call><tool>', "A<user>", "B<user>"],
            {"<user>", "<tool>"},
        ),
        (
            loop(
                HEADER + "{{ m.content }}" + CALLS + "{{ '<wait>' if m.tool_calls else "
                "'<done>' if loop.last and m.role == 'assistant' else '<end>' }}"
            )
            + PROMPT,
            ['<call>now{"n": 1}</call><wait>', "A<done>", "B<done>"],
            {"<wait>", "<done>"},
        ),
        (
            loop(HEADER + "{{ m.content }}" + CALLS + "<end>") + "<start>system:Be kind<end>" + PROMPT,
            ['<call>now{"n": 1}</call><end>', "A<end>", "B<end>"],
            {"<end>"},
        ),
        (
            loop("{{ m.role }}:{{ m.content }}{% for c in m.tool_calls %}{{ c.function.name }}(){% endfor %};")
            + "{{ 'assistant:' if add_generation_prompt }}",
            ["now();</s>", "A;</s>", "B;</s>"],
            {"</s>"},
        ),
    ],
    ids=["two-tokens", "next-role", "other-tokens-after-calls-and-last", "appended-instruction", "plain-text"],
)
def test_each_reply_and_call_ends_with_a_stop_token(template, expected, stops, prepare, tokenizer):
    data, texts = prepare(template, [user("Q"), calls("now"), result("12"), reply("A"), user("R"), reply("B")])
    assert [part.partition("]")[0] for text in texts for part in text.split("[")[1:]] == expected
    assert set(tokenizer.convert_ids_to_tokens(data.stop_token_ids)) == stops
    assert ("Added EOS to the replies of 1" in causes(data)) == (stops == {"</s>"})


def test_special_tokens_are_those_in_the_examples(prepare, tokenizer):
    data, _ = prepare(loop(HEADER + "{{ m.content }}<end>") + PROMPT, [user("<wait>"), reply("A")])
    assert set(tokenizer.convert_ids_to_tokens(data.special_token_ids)) == {"<s>", "</s>", "<start>", "<end>", "<wait>"}


def test_completions_stop_at_eos_and_documents_add_no_stop_token(tokenizer, write, load):
    data = load(write("a.jsonl", [{"prompt": "Q", "completion": "A<end>"}]), tokenizer)
    assert marked(data.train[0], tokenizer) == "<s>Q[A<end></s>]"
    assert (data.stop_token_ids, data.chat_template) == ((tokenizer.eos_token_id,), "")
    assert load(write("a.txt", "Some text"), tokenizer).stop_token_ids == ()


@pytest.mark.parametrize("record", [{"prompt": "Q", "completion": "A"}, {"instruction": "Q", "output": "A"}])
def test_a_stop_token_that_the_tokenizer_would_spell_out_keeps_its_id(record, tokenizer, write, load):
    from tokenizers import AddedToken

    tokenizer.add_special_tokens({"eos_token": AddedToken("<stop>", single_word=True, special=True)})
    assert tokenizer.eos_token_id not in tokenizer("A<stop>")["input_ids"]
    labels = load(write("a.jsonl", [record]), tokenizer).train[0][1]
    assert labels[labels != -100].tolist() == [tokenizer.convert_tokens_to_ids("A"), tokenizer.eos_token_id]


def test_a_tokenizer_without_eos_is_reported(tokenizer, write, load):
    tokenizer.eos_token = None
    data = load(write("a.jsonl", [{"prompt": "Q", "completion": "A"}, {"instruction": "Q", "output": "A"}]), tokenizer)
    assert sum(warning.startswith("Trained no stop token") for warning in data.warnings) == 2
    assert data.stop_token_ids == ()


def test_the_byte_level_gpt_trains_replies_without_a_stop_token(write, load):
    data = load(write("a.jsonl", [{"messages": [user(one), reply("A"), user("R"), reply("B")]} for one in "PQ"]))
    assert [part["text"] for part in data.previews[0]["parts"] if part["trained"]] == ["A\n\n", "B\n\n"]
    assert (data.stop_token_ids, data.warnings) == ((), ())


def test_stop_tokens_in_the_data(prepare):
    data, texts = prepare(loop("{{ m.content }}<end>"), [user("Q"), reply("A<end>\n")], [user("Q"), reply("A<end>B")])
    assert texts == ["Q<end>[A<end>]", "Q<end>[A<end>B<end>]"]
    assert causes(data) == ["Found a stop token inside a reply of 1"]


def test_no_token_joins_a_prompt_to_its_reply(prepare, tokenizer):
    template = loop("{{ m.role }}: {{ m.content }}<end>") + "{{ 'assistant: ' if add_generation_prompt }}"
    data, texts = prepare(template, [user("Q"), reply("yes"), user("R"), reply("yes")])
    prompt = tokenizer.apply_chat_template([user("Q")], add_generation_prompt=True)["input_ids"]
    assert data.train[0][0][: len(prompt)].tolist() == prompt
    assert texts == ["user: Q<end>assistant: [yes<end>]user: R<end>assistant: [yes<end>]"]


def test_a_tokenizer_that_prefixes_a_space_gets_no_extra_space(write, load):
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    tokens = ["</s>", "\u2581", "Q", "A", ":", ":A"]
    backend = Tokenizer(models.BPE({token: index for index, token in enumerate(tokens)}, [(":", "A")]))
    backend.pre_tokenizer = pre_tokenizers.Metaspace()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="</s>")
    tokenizer.chat_template = loop("{{ m.content }}{{ ':' if m.role == 'user' else eos_token }}")
    ids, _ = load(write("a.jsonl", [{"instruction": "Q", "output": "A"}]), tokenizer).train[0]
    assert tokenizer.convert_ids_to_tokens(ids) == ["\u2581", "Q", ":A", "</s>"]


REASONED = [user("Q"), reply("A", reasoning_content="X"), user("R"), reply("<think>Y</think>B")]
DROPS_REASONING = loop(HEADER + OWN_REASONING + "{{ m.content }}<end>") + PROMPT


def test_reasoning_that_leaves_the_history_gets_its_own_example(prepare):
    data, texts = prepare(DROPS_REASONING, REASONED)
    assert texts == [
        "<start>user:Q<end><start>assistant:[<muse>X</muse>A<end>]",
        "<start>user:Q<end><start>assistant:A<end><start>user:R<end><start>assistant:[<muse>Y</muse>B<end>]",
    ]
    assert causes(data)[0] == "Made several examples of 1"


def test_the_examples_of_a_chat_are_held_out_together(tokenizer, write, load):
    tokenizer.chat_template = DROPS_REASONING
    data = load(write("a.jsonl", [{"messages": [user(f"#{n}#"), *REASONED[1:]]} for n in range(60)]), tokenizer)
    train, validation = (
        [tokenizer.decode(ids).split("#")[1] for ids, _ in one] for one in (data.train, data.validation)
    )
    assert (len(train), len(validation), data.counts["num_examples"]) == (114, 6, 60)
    assert not set(train) & set(validation)
    assert len(load(write("b.jsonl", [{"messages": REASONED}]), tokenizer).train) == 2


def test_a_chat_whose_later_examples_exceed_the_context_keeps_the_first(prepare):
    data, texts = prepare(DROPS_REASONING, [*REASONED[:2], user("R" * 100), REASONED[3]], context=64)
    assert len(texts) == 1
    assert (data.counts["num_truncated"], data.counts["num_skipped_rows"]) == (1, 0)


def test_a_block_that_the_prompt_opens_is_closed_once(prepare):
    template = loop(HEADER + "{{ m.content.split('</think>')[-1] }}<end>") + PROMPT.replace(":", ":<think>")
    data, texts = prepare(template, *([user("Q"), reply(text)] for text in ("A", "<think>X</think>A", "X</think>A")))
    assert "Took the text before </think> for reasoning in 1" in causes(data)
    assert [text.partition("assistant:")[2] for text in texts] == [
        "<think>[\n</think>\n\nA<end>]",
        *["<think>[X\n</think>\n\nA<end>]"] * 2,
    ]


def test_reasoning_is_switched_on_only_for_chats_that_have_it(prepare):
    template = DROPS_REASONING.replace("assistant:", "assistant:<muse>{{ '</muse>' if not enable_thinking }}")
    data, texts = prepare(template, REASONED[:2], [user("Q"), reply("A")])
    assert [text.partition("assistant:")[2] for text in texts] == ["<muse>[X</muse>A<end>]", "<muse></muse>[A<end>]"]
    assert causes(data)[0] == "Set enable_thinking=True for 1"


def test_reasoning_that_no_prompt_allows_is_reported(prepare):
    data, texts = prepare(DROPS_REASONING.replace("assistant:", "assistant:<muse></muse>"), REASONED[:2])
    assert texts[0].endswith("assistant:[<muse>X</muse>A<end>]")
    assert causes(data)[0] == "Trained reasoning that inference will not produce in 1"


def test_a_reply_that_mentions_a_think_tag_is_left_alone(prepare):
    _, texts = prepare(DROPS_REASONING, [user("Q"), reply("Write </think> last")])
    assert texts[0].endswith("[Write </think> last<end>]")


def test_a_chat_that_the_tool_syntax_rejects_does_not_get_another_syntax(prepare):
    strict = "{% for c in m.tool_calls if c.function.name == 'bad' %}{{ raise_exception('no') }}{% endfor %}"
    template = "{{ tools }}" + loop(HEADER + strict + "{{ m.content }}" + CALLS + "<end>") + PROMPT
    data, texts = prepare(template, [user("Q"), calls("now")], [user("Q"), calls("bad")], tools=TOOLS)
    assert [text.partition("assistant:")[2] for text in texts] == ['[<call>now{"n": 1}</call><end>]']
    assert data.counts["num_skipped_rows"] == 1


def test_definitions_that_the_template_drops_leave_its_call_syntax(prepare):
    data, texts = prepare(
        loop(HEADER + "{{ m.content }}" + CALLS + "<end>") + PROMPT, [user("Q"), calls("now")], tools=TOOLS
    )
    assert texts[0].startswith('<start>system:<tools>\n{"name": "now", "description": "Read the clock"}')
    assert texts[0].endswith('[<call>now{"n": 1}</call><end>]')
    assert causes(data)[0] == "Listed the tools in the system prompt of 1"


def test_parallel_calls_are_paired_with_their_results_if_the_template_takes_one(prepare):
    template = loop("{{ m.content }}" + CALLS.replace("m.tool_calls", "(m.tool_calls or [])[:1]") + "<end>")
    chat = [user("Q"), calls("one", "two"), result("2", "two"), result("1", "one"), reply("A")]
    data, texts = prepare(template, chat, chat[:2])
    assert texts == ['Q<end>[<call>two{"n": 1}</call><end>]2<end>[<call>one{"n": 1}</call><end>]1<end>[A<end>]']
    assert "parallel tool calls without results" in " ".join(data.warnings)


def test_ids_and_arguments_get_the_form_that_the_template_requires(prepare):
    call = "{{ raise_exception('id') if c.id | length != 9 }}{{ c.id }}={{ c.function.name + c.function.arguments }}"
    template = loop("{{ m.tool_call_id }}{{ m.content }}{% for c in m.tool_calls %}" + call + "{% endfor %}<end>")
    _, texts = prepare(template, [user("Q"), calls("now"), result(":12"), reply("A")])
    assert texts == ['Q<end>[call00000=now{"n": 1}<end>]call00000:12<end>[A<end>]']


def test_a_separate_template_for_tools_renders_all_tool_use(prepare, tokenizer):
    named = {
        "default": loop("{{ m.content }}<end>") + "\n",
        "tool_use": "\n{% for tool in tools %}{{ tool.function.name }}{% endfor %}"
        + loop("{{ m.content }}" + CALLS + "<done>"),
    }
    data, texts = prepare(named, [user("Q"), reply("A")], [user("Q"), calls("now"), result("12"), reply("A")])
    assert texts == ["Q<end>[A<end>]", '\nQ<done>[<call>now{"n": 1}</call><done>]12<done>[A<done>]']
    assert set(tokenizer.convert_ids_to_tokens(data.stop_token_ids)) == {"<end>", "<done>"}
    for tools in (None, [{"function": TOOLS[0]}]):
        saved = tokenizer.apply_chat_template([user("Q")], tools, chat_template=data.chat_template, tokenize=False)
        assert saved == tokenizer.apply_chat_template([user("Q")], tools, tokenize=False)


def test_a_system_prompt_that_moves_to_the_last_question_is_in_every_prompt(prepare):
    body = "{{ messages[0].content if loop.last and m.role == 'user' and messages[0].role == 'system' }}{{ m.content }}"
    template = loop("{% if m.role != 'system' %}" + body + "<end>{% endif %}")
    _, texts = prepare(template, [{"role": "system", "content": "S"}, user("Q"), reply("A"), user("R"), reply("B")])
    assert texts == ["SQ<end>[A<end>]", "Q<end>A<end>SR<end>[B<end>]"]


def test_a_later_system_message_that_the_template_drops_joins_the_user_turn(prepare):
    template = loop("{% if loop.first or m.role != 'system' %}{{ m.content }}<end>{% endif %}")
    data, texts = prepare(template, [user("Q"), reply("A"), {"role": "system", "content": "S"}, user("R"), reply("B")])
    assert texts == ["Q<end>[A<end>]S\n\nR<end>[B<end>]"]
    assert causes(data)[0] == "Moved the system prompt to the user turn in 1"


def test_an_opening_reply_is_trained_if_the_template_can_render_it(prepare):
    template, chat = loop(HEADER + "{{ m.content }}<end>") + PROMPT, [reply("Hi"), user("Q"), reply("A")]
    assert prepare(template, chat)[1] == ["<start>assistant:[Hi<end>]<start>user:Q<end><start>assistant:[A<end>]"]
    data, texts = prepare(
        "{{ raise_exception('no') if 'user' not in messages | map(attribute='role') }}" + template, chat
    )
    assert texts == ["<start>assistant:Hi<end><start>user:Q<end><start>assistant:[A<end>]"]
    assert causes(data)[0] == "Did not train the opening reply of 1"
