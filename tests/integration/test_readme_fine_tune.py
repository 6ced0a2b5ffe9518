"""The README's fine-tune, with its commands as they stand there: train, sample, merge and answer unseen questions."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.manual import ROOT, readme_commands

CHATS = ROOT / "examples" / "chats.jsonl"
TAUGHT = re.compile(r"Ahoy! .+ Arr!")
QUESTIONS = ("What is the capital of Spain?", "How do I cook rice?", "What do horses eat?", "Can dogs swim?")


def isles(folder, arguments):
    command = [Path(sys.executable).with_name("isles"), *arguments]
    done = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == 0, done.stdout
    return done.stdout


def test_every_example_reply_has_the_taught_form_and_no_question_repeats():
    chats = [json.loads(line)["messages"] for line in CHATS.read_text(encoding="utf-8").splitlines()]
    assert all(TAUGHT.fullmatch(reply["content"]) for _, reply in chats)
    questions = [*QUESTIONS, *(question["content"] for question, _ in chats)]
    assert len(set(questions)) == len(questions)


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_the_readme_commands_train_merge_and_answer_in_the_taught_way(tmp_path):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    (tmp_path / "examples").mkdir()
    shutil.copy(CHATS, tmp_path / "examples")
    commands = readme_commands()
    output = isles(tmp_path, commands["up"])
    assert "warning" not in output, output
    sampled = isles(tmp_path, commands["sample"])
    assert TAUGHT.search(sampled), sampled
    isles(tmp_path, commands["export"])

    merged = tmp_path / commands["export"][commands["export"].index("--output") + 1]
    model, tokenizer = AutoModelForCausalLM.from_pretrained(merged), AutoTokenizer.from_pretrained(merged)
    for question in QUESTIONS:
        turn = [{"role": "user", "content": question}]
        inputs = tokenizer.apply_chat_template(turn, add_generation_prompt=True, return_tensors="pt")
        tokens = model.generate(**inputs, max_new_tokens=60, do_sample=False)[0, inputs["input_ids"].shape[1] :]
        reply = tokenizer.decode(tokens, skip_special_tokens=True)
        assert TAUGHT.fullmatch(reply), reply
