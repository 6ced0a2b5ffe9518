"""The README's fine-tune, with its commands as they stand there: train, sample, merge, serve and answer questions."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from support.manual import ROOT, block_with, readme_commands
from support.ports import HOST, free_ports
from support.servers import Server, find_program
from support.wait import WAIT_SECONDS

CHATS = ROOT / "examples" / "chats.jsonl"
TAUGHT = re.compile(r"Ahoy! .+ Arr!")
QUESTIONS = ("What is the capital of Spain?", "How do I cook rice?", "What do horses eat?", "Can dogs swim?")
QUESTIONS += ("What is the capital of Peru?", "Why is ice cold?", "What is a compass for?", "Where do owls sleep?")
GUIDE = "docs/guides/serving.md"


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


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The folder in which the README's `isles up` has run."""
    (examples := tmp_path_factory.mktemp("readme") / "examples").mkdir()
    shutil.copy(CHATS, examples)
    output = isles(examples.parent, readme_commands()["up"])
    assert "warning" not in output, output
    return examples.parent


def transformers_replies(merged):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model, tokenizer = (
        AutoModelForCausalLM.from_pretrained(merged, dtype="float32"),
        AutoTokenizer.from_pretrained(merged),
    )
    replies = []
    for question in QUESTIONS:
        turn = [{"role": "user", "content": question}]
        inputs = tokenizer.apply_chat_template(turn, add_generation_prompt=True, return_tensors="pt")
        tokens = model.generate(**inputs, max_new_tokens=60, do_sample=False)[0, inputs["input_ids"].shape[1] :]
        replies.append(tokenizer.decode(tokens, skip_special_tokens=True))
    return replies


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.timeout(3000)
def test_the_readme_commands_train_merge_and_answer_in_the_taught_way(folder):
    commands = readme_commands()
    sampled = isles(folder, commands["sample"])
    assert TAUGHT.search(sampled), sampled
    isles(folder, commands["export"])

    replies = transformers_replies(folder / commands["export"][commands["export"].index("--output") + 1])
    assert all(map(TAUGHT.fullmatch, replies)), replies


class GuideServer(Server):
    """A server of the guide on a free port of loopback, and a shell for the commands that use it."""

    stop_signal = signal.SIGTERM  # Ollama then ends its own children

    def __init__(self, work, line):
        self.work, self.line = work, line

    def create(self):
        [self.port] = free_ports(1)
        own = {"OLLAMA_HOST": f"{HOST}:{self.port}", "OLLAMA_NO_CLOUD": "1"}
        self.options = {"cwd": self.work, "env": self.options["env"] | own}

    def words(self, line):
        program, *arguments = shlex.split(line.replace("8080", str(self.port)))
        return [find_program(program), *arguments]

    def command(self):
        return self.words(self.line)

    def is_ready(self):
        with suppress(OSError), closing(HTTPConnection(HOST, self.port, timeout=WAIT_SECONDS)) as connection:
            connection.request("GET", "/v1/models")
            with connection.getresponse() as response:
                return response.status == 200
        return False

    def run(self, line):
        return run(self.words(line), **self.options)


def run(words, **options):
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.timeout(3000)
def test_llama_cpp_and_ollama_reply_as_transformers_does(folder):
    own_path = {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    for line in block_with(GUIDE, "convert_hf_to_gguf"):
        run(shlex.split(line), cwd=folder, env=os.environ | own_path)
    expected = transformers_replies(folder / "merged")

    [start], [request] = block_with(GUIDE, "llama-server"), block_with(GUIDE, "curl")
    with GuideServer(folder, start) as server:
        answers = [json.loads(server.run(request.replace(QUESTIONS[0], question))) for question in QUESTIONS]
    assert_alike([answer["choices"][0]["message"]["content"] for answer in answers], expected)

    [modelfile] = re.findall(r"```text\n(FROM .*?)```", (ROOT / GUIDE).read_text(encoding="utf-8"), re.DOTALL)
    [system_prompt] = re.findall(r'SYSTEM """(.*)"""', modelfile)
    assert (folder / "merged/README.md").read_text(encoding="utf-8").endswith(f"\n{system_prompt}\n```\n")
    (folder / "Modelfile").write_text(modelfile, encoding="utf-8")
    create, ask = block_with(GUIDE, "ollama create")
    with GuideServer(folder, "ollama serve") as server:
        server.run(create)
        assert_alike([server.run(ask.replace(QUESTIONS[0], question)).strip() for question in QUESTIONS], expected)


def assert_alike(replies, expected):
    """Rounding to 16 bits may turn a near tie between two tokens, so two replies may go on differently."""
    different = [pair for pair in zip(replies, expected, strict=True) if pair[0] != pair[1]]
    assert len(different) <= 2, different
    assert all(map(TAUGHT.fullmatch, replies)), replies


OLD_PEFT = """
import json, sys
import peft, transformers
assert peft.__version__ == "0.13.2"
model = peft.AutoPeftModelForCausalLM.from_pretrained(sys.argv[1])
tokenizer = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
for question in sys.argv[2:]:
    turn = [{"role": "user", "content": question}]
    ids = tokenizer.apply_chat_template(turn, add_generation_prompt=True, return_tensors="pt")
    tokens = model.generate(input_ids=ids, max_new_tokens=60, do_sample=False)[0, ids.shape[1]:]
    print(json.dumps(tokenizer.decode(tokens, skip_special_tokens=True)))
"""


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.timeout(3000)
def test_peft_0_13_loads_the_adapter(folder, tmp_path):
    old = ["peft==0.13.2", "transformers==4.57.1", "tokenizers==0.22.1", "huggingface_hub==0.36.0"]
    run([sys.executable, "-m", "pip", "install", "--no-deps", "--target", tmp_path, *old])
    words = [sys.executable, "-c", OLD_PEFT, "runs/chat/model", *QUESTIONS]
    output = run(words, cwd=folder, env=os.environ | {"PYTHONPATH": str(tmp_path)})
    assert list(map(json.loads, output.splitlines())) == transformers_replies(folder / "runs/chat/model")
