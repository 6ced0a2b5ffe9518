"""The file that `--chat-template` names."""

import json

import pytest

from isles.proto.errors import UsageError
from isles.workers.trainer.data.chats.renderer import DEFAULT_CHAT_TEMPLATE, read_chat_template

TEMPLATE = "{% for m in messages %}\n{{ m.role }} »\n{{ m.content }}<end>\n{% endfor %}\n"
RECORDS = [{"instruction": "Q", "output": "A"}]


def test_the_file_replaces_the_template_without_changing_the_tokenizer(tokenizer, write, load):
    name = write("a.jsonl", RECORDS)
    assert load(name, tokenizer).chat_template == DEFAULT_CHAT_TEMPLATE
    tokenizer.chat_template = own = "{% for m in messages %}{{ m.content }}</s>{% endfor %}"
    assert load(name, tokenizer).chat_template == own
    data = load(name, tokenizer, chat_template=write("t.jinja", TEMPLATE))
    assert data.previews[0]["text"] == "user »\nQ<end>\nassistant »\nA<end>\n"
    assert (data.chat_template, tokenizer.chat_template) == (TEMPLATE, own)
    assert data.stop_token_ids == (tokenizer.convert_tokens_to_ids("<end>"),)


def test_the_file_is_kept_for_data_without_chats(tokenizer, write, load):
    assert load(write("a.txt", "Some text"), tokenizer, chat_template=write("t", TEMPLATE)).chat_template == TEMPLATE


@pytest.mark.parametrize(
    "content",
    [
        TEMPLATE.encode("utf-8-sig"),
        TEMPLATE.replace("\n", "\r\n").encode(),
        json.dumps({"chat_template": TEMPLATE}),
    ],
    ids=["bom", "crlf", "json"],
)
def test_the_way_a_file_was_saved_does_not_matter(content, write):
    assert read_chat_template(write("t.jinja", content)) == TEMPLATE


def test_the_cache_follows_the_content_and_not_the_path(tokenizer, write, load, tmp_path):
    name = write("a.jsonl", RECORDS)
    first = load(name, tokenizer, chat_template=write("t.jinja", TEMPLATE))
    assert load(name, tokenizer, chat_template=write("u.jinja", TEMPLATE)).digest == first.digest
    assert len(list(tmp_path.glob("hf/isles/*/train.data"))) == 1
    assert load(name, tokenizer, chat_template=write("t.jinja", TEMPLATE.replace("»", "«"))).digest != first.digest


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (TEMPLATE.encode("cp1252"), "t.jinja is not UTF-8 at byte 37. Save it as UTF-8"),
        (" \n", "t.jinja holds no chat template"),
        ('{"eos_token": "</s>"}', "t.jinja holds no chat template"),
        ("x" * (2 << 20), "too many for a chat template"),
        ("\n{% for m in %}", "t.jinja, line 2: invalid Jinja"),
        ("{{ messages | unknown }}", "t.jinja, line 1: invalid Jinja"),
        ("Just text", "t.jinja cannot render .* leaves out the reply"),
        ("{{ raise_exception('never') }}", "t.jinja cannot render .*never"),
        ("{{ messages.__class__.__name__ }}" + TEMPLATE, "t.jinja cannot render .*unsafe"),
        ("{{ messages.pop() }}" + TEMPLATE, "t.jinja cannot render .*unsafe"),
        ("{% include 'a.txt' %}" + TEMPLATE, "t.jinja cannot render"),
    ],
    ids=[
        "encoding",
        "empty",
        "json",
        "large",
        "syntax",
        "filter",
        "text",
        "raises",
        "internals",
        "mutation",
        "include",
    ],
)
def test_a_bad_file_is_refused_even_if_the_data_has_no_chats(content, message, tokenizer, write, load):
    with pytest.raises(UsageError, match=message):
        load(write("a.txt", "Some text"), tokenizer, chat_template=write("t.jinja", content))


@pytest.mark.parametrize("path", ["missing.jinja", ".", TEMPLATE * 10], ids=["missing", "folder", "template-as-path"])
def test_a_path_that_is_no_file_is_refused(path):
    with pytest.raises(UsageError, match=r"(?s)Cannot read the chat template .*Pass the path of a local Jinja file"):
        read_chat_template(path)


def test_the_byte_level_gpt_refuses_a_template(write, load):
    with pytest.raises(UsageError, match="Pass --model, or remove --chat-template"):
        load(write("a.jsonl", RECORDS), chat_template=write("t.jinja", TEMPLATE))


def test_a_template_in_utf_16_is_refused(write):
    with pytest.raises(UsageError, match=r"t.jinja is not UTF-8 at byte 0"):
        read_chat_template(write("t.jinja", TEMPLATE.encode("utf-16")))
