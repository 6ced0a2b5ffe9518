"""Every chat template that the installed TRL ships, checked against what it renders at inference."""

import json
import re
from importlib.util import find_spec
from itertools import groupby
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

FOLDER = Path(find_spec("trl").origin).parent / "chat_templates"
TEMPLATES = sorted(path for path in FOLDER.glob("*.jinja") if not path.stem.endswith("_training"))
IN_CI = {re.match(r"[^\d_]*\d?", path.stem)[0]: path.stem for path in reversed(TEMPLATES)}.values()
"""The first template of each generation of a family, such as qwen3."""

# TRL ships no tokenizers, so whatever looks like a control token in a template becomes one.
CONTROL_TOKEN = re.compile(r"<[|\uff5c][^<>\s'\"]+>|<[^<>\s'\"]+\|>|</?(?:think|tool_call|\w+_of_\w+)>|\[/?[A-Z_]+\]")
DATE = re.compile(r"\d+ [A-Z][a-z]+ \d{4}|\d{4}-\d\d-\d\d")
WORD = re.compile(r"(?:rule|ask|result|answer|thought|lookup)\d\d")


def user(number):
    return {"role": "user", "content": f"ask{number}"}


def reply(number, **fields):
    return {"role": "assistant", "content": f"answer{number}", **fields}


def calls(*numbers, **fields):
    made = [{"type": "function", "function": {"name": f"lookup{n}", "arguments": {"city": "Oslo"}}} for n in numbers]
    return {"role": "assistant", "content": "", "tool_calls": made, **fields}


def result(number):
    return {"role": "tool", "content": f"result{number}"}


CITY = {"type": "object", "properties": {"city": {"type": "string", "description": "A city"}}, "required": ["city"]}
TOOLS = [{"type": "function", "function": {"name": "offered", "description": "Look it up", "parameters": CITY}}]
CHATS = {
    "plain": [user(10), reply(10)],
    "system": [{"role": "system", "content": "rule20"}, user(20), reply(20)],
    "multi-turn": [user(30), reply(30), user(31), reply(31), user(32), reply(32)],
    "reasoning": [
        user(40), reply(40, reasoning_content="thought40"), user(41), reply(41, reasoning_content="thought41"),
    ],
    "inline reasoning": [user(50), reply(50, content="<think>\nthought50\n</think>\n\nanswer50")],
    "tool": [user(60), calls(60), result(60), reply(60), user(61), calls(61)],
    "parallel tools": [user(70), calls(70, 71), result(70), result(71), reply(70)],
    "reasoning and tool": [
        user(80), calls(80, reasoning_content="thought80"), result(80), reply(80, reasoning_content="thought81"),
    ],
}  # fmt: skip


def records():
    return [{"messages": chat, **({"tools": TOOLS} if "tool" in name else {})} for name, chat in CHATS.items()]


def render(tokenizer, messages, **options):
    """Render as a user would, with content, arguments and IDs in the first form that works; else return None."""
    as_parts = [{**turn, "content": [{"type": "text", "text": turn["content"]}]} for turn in messages]
    as_strings = json.loads(json.dumps(messages).replace('{"city": "Oslo"}', json.dumps('{"city": "Oslo"}')))
    with_ids = json.dumps(messages).replace('"type": "function"', '"type": "function", "id": "123456789"')
    with_ids = json.loads(with_ids.replace('"role": "tool"', '"role": "tool", "tool_call_id": "123456789"'))
    for form in (messages, as_parts, as_strings, with_ids):
        try:
            text = tokenizer.apply_chat_template(form, tokenize=False, **options)
        except Exception:  # noqa: BLE001 - the template rejects this form
            continue
        if set(WORD.findall(text)) >= set(WORD.findall(json.dumps({**messages[-1], "reasoning_content": ""}))):
            return text
    return None


def generations(data, tokenizer):
    """Yield the text before each run of trained tokens, the run's text, and its IDs."""
    for ids, labels in data.train:
        start = 0
        for is_trained, run in groupby(labels.tolist(), lambda label: label != -100):
            tokens = list(run)
            if is_trained:
                yield tokenizer.decode(ids[:start]), tokenizer.decode(tokens), tokens
            start += len(tokens)


def check_prompts(found, tokenizer, warnings):
    """Each reply follows its generation prompt, and from its answer on is what the template writes."""
    switch = re.search(r"Set (\w+)=(\S+) for", warnings)
    for name in ("plain", "system", "multi-turn", "reasoning"):
        chat = CHATS[name]
        options = {switch[1]: switch[2].strip("'") if "'" in switch[2] else True} if switch and "reason" in name else {}
        if name == "system" and "Moved the system prompt" in warnings:
            assert "rule20" not in (render(tokenizer, chat[:2], add_generation_prompt=True) or "")
            continue
        for index in range(1 + (name == "system"), len(chat), 2):
            question, answer = chat[index - 1]["content"], chat[index]["content"]
            before, output = found[answer]
            prompt = render(tokenizer, chat[:index], add_generation_prompt=True, **options)
            assert before.partition(question)[2] == prompt.partition(question)[2]
            if index < 3:
                assert DATE.sub("", before) == DATE.sub("", prompt)
            ending = output.partition(answer)[2].removesuffix(tokenizer.eos_token)
            forms = (chat[: index + 1], [*chat[: index + 1], user(99)])
            assert any(answer + ending in render(tokenizer, form, **options) for form in forms)


def check_reasoning(found):
    """Reasoning comes first in its reply, and no block is left open or opened twice."""
    for thought, rest in [(40, "answer40"), (41, "answer41"), (50, "answer50"), (80, "lookup80"), (81, "answer80")]:
        assert rest in found[f"thought{thought}"][1].partition(f"thought{thought}")[2]
    for word, (before, output) in found.items():
        turn = WORD.split(before)[-1] + output
        assert re.findall("</?think>", turn) in ([], ["</think>"], ["<think>", "</think>"]), turn
        if word.startswith("thought"):
            assert not re.search("</think>|<channel\\|>", turn.partition(word)[0]), turn


def check_tools(found, tokenizer, warnings):
    """All calls have one syntax: that of the template if it writes calls."""
    native = render(tokenizer, [user(60), calls(60)], tools=TOOLS)
    assert ("tool use as plain text" in warnings) == (native is None)
    expected = (native or '{"name": "lookup60", "arguments": {"city": "Oslo"}}').partition("lookup60")[2]
    expected = expected[: expected.index("Oslo")]
    for number in (60, 61, 70, 71, 80):
        before, output = found[f"lookup{number}"]
        assert f"lookup{number}{expected}Oslo".replace("lookup60", f"lookup{number}") in output
        assert "Look it up" in before


def test_the_catalogue_is_found():
    assert len(TEMPLATES) > 100


@pytest.mark.parametrize("path", TEMPLATES, ids=lambda path: path.stem)
@pytest.mark.in_ci(*IN_CI)
def test_replies_are_trained_as_generated_up_to_a_stop_token(path, tokenizer, write, load):
    tokenizer.chat_template = path.read_text(encoding="utf-8")
    roles = "<|system|><|user|><|assistant|>"  # some templates build these from the role's name
    tokenizer.add_tokens(sorted(set(CONTROL_TOKEN.findall(tokenizer.chat_template + roles))), special_tokens=True)
    data = load(write("a.jsonl", records()), tokenizer, context=1 << 14, eval_data=write("b.txt", "Other text"))
    warnings = " ".join(data.warnings)
    assert not re.search("Skipped|Truncated|Changed|Dropped|Did not|Trained", warnings), warnings

    found, trained = {}, []
    for before, output, tokens in generations(data, tokenizer):
        assert [token in data.stop_token_ids for token in tokens] == [False] * (len(tokens) - 1) + [True], output
        words = set(WORD.findall(output))
        found.update(dict.fromkeys(words, (before, output)))
        trained += words
    words = set(WORD.findall(json.dumps(CHATS)))
    assert sorted(trained) == sorted(word for word in words if word.startswith(("answer", "thought", "lookup")))
    assert set(WORD.findall("".join(before + output for before, output in found.values()))) == words
    assert set(data.stop_token_ids) <= set(data.special_token_ids)

    check_prompts(found, tokenizer, warnings)
    check_reasoning(found)
    check_tools(found, tokenizer, warnings)
    # Without reasoning, a chat costs no more than its own length, unless the tools move to the newest question.
    two_questions = render(tokenizer, CHATS["tool"], tools=TOOLS) or ""
    moves_tools = "Look it up" in two_questions.partition("answer60")[2]
    for name, count in {"multi-turn": 1, "tool": 2 if moves_tools else 1, "parallel tools": 1}.items():
        assert sum(CHATS[name][0]["content"] in tokenizer.decode(ids) for ids, _ in data.train) == count
