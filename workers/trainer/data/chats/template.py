"""Choose a chat template, read one from a file, and apply it in the Jinja sandbox."""

import json
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import date
from pathlib import Path
from typing import Any, Final

from jinja2 import TemplateSyntaxError
from jinja2.sandbox import ImmutableSandboxedEnvironment

from isles.proto.errors import UsageError
from isles.workers.trainer.data.notes import RecordError
from isles.workers.trainer.data.records.layouts import Message
lazy from isles.workers.learner.private_names import render_jinja_template

DEFAULT_CHAT_TEMPLATE: Final = (
    "{% if bos_token and bos_token != eos_token %}{{ bos_token }}{% endif %}"
    "{% for message in messages %}"
    "{{ message['role'] | capitalize }}{{ ':\\n' }}{{ message['content'] }}"
    "{% if message['role'] == 'assistant' and eos_token %}{{ eos_token }}{% endif %}{{ '\\n\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ 'Assistant:\\n' }}{% endif %}"
)
"""The template for models that have none. Stored runs depend on its exact text."""

TEMPLATE_DATE: Final = date(2025, 1, 1)
"""Replaces today's date in templates, so that a worker that joins tomorrow gets the same examples."""

TEMPLATE_BYTES_MAX: Final = 1 << 20
"""Published templates have up to 20 kB. A much larger file is something else, such as the data."""

# A probe is a short chat that is rendered to see what a template does. Marks show where its parts end up.
MARK: Final = "islesplaceholder7f3a9c"
OTHER_MARK: Final = "islesother7f3a9c"
USER: Final = {"role": "user", "content": "islesquestion7f3a9c"}
REPLY: Final = {"role": "assistant", "content": "Hi"}
PLACEHOLDER: Final = {"role": "assistant", "content": MARK}

Warn = Callable[[str, str], None]
"""Takes what was done to a chat, such as "Changed the text of", and the reason."""


def read_chat_template(path: str) -> str:
    """Return the Jinja template in a file, without a byte-order mark and with LF line ends.

    Args:
        path: A text file, or a JSON file with a `chat_template` string, such as `tokenizer_config.json`.

    Raises:
        UsageError: If the file is missing, is not Unicode text, or does not hold a valid template.
    """
    content = _read_text(path)
    text: object = content
    with suppress(ValueError, RecursionError):
        config = json.loads(content)
        text = config.get("chat_template") if isinstance(config, dict) else None
    if not isinstance(text, str) or not text.strip():
        raise UsageError(f"{path} holds no chat template. Pass a file such as a model's chat_template.jinja.")
    text = re.sub(r"\r\n?", "\n", text)
    try:
        render_jinja_template([], chat_template=text)  # compiles it with the tags and filters of transformers
    except (TemplateSyntaxError, SyntaxError, RecursionError) as error:
        line = f", line {error.lineno}" if isinstance(error, TemplateSyntaxError) else ""
        raise UsageError(f"{path}{line}: invalid Jinja ({error!s:.200}). Fix the chat template.") from error
    return text


def _read_text(path: str) -> str:
    try:
        with Path(path).expanduser().open("rb") as file:
            content = file.read(TEMPLATE_BYTES_MAX + 1)
    except (OSError, ValueError, RuntimeError) as error:
        raise UsageError(
            f"Cannot read the chat template {path:.200}: {getattr(error, 'strerror', error)}. "
            "Pass the path of a local Jinja file to --chat-template."
        ) from error
    if len(content) > TEMPLATE_BYTES_MAX:
        raise UsageError(f"{path} has over {TEMPLATE_BYTES_MAX:,} bytes, too many for a chat template. Check the path.")
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise UsageError(f"The chat template {path} is not UTF-8 at byte {error.start}. Save it as UTF-8.") from error


def template_of(tokenizer: Any) -> str:
    """Return a tokenizer's template, or the default one. A separate template for tool use is joined to the main one."""
    named = getattr(tokenizer, "chat_template", None) or DEFAULT_CHAT_TEMPLATE
    if isinstance(named, str):
        return named
    if "default" not in named:
        raise UsageError(
            f"The model has chat templates named {', '.join(sorted(named))}, but no default. "
            "Pass the file of one to --chat-template."
        )
    if "tool_use" not in named:
        return str(named["default"])
    # Jinja drops one line break at the end of a template and one after a tag.
    with_tools, without = (named[name].removesuffix("\n") + "{{ '' }}" for name in ("tool_use", "default"))
    return f"{{% if tools %}}\n{with_tools}{{% else %}}\n{without}{{% endif %}}"


def has_tool_template(tokenizer: Any) -> bool:
    """Return whether a tokenizer has a separate template for chats with tools."""
    named = getattr(tokenizer, "chat_template", None)
    return isinstance(named, dict) and "tool_use" in named


def between(text: str, first: str, second: str) -> str:
    """Return the text between two marks; empty if one is missing."""
    inner, found, _ = text.partition(first)[2].partition(second)
    return inner if found else ""


class Template:
    """The chat template of a tokenizer, or the default template.

    Args:
        tokenizer: A transformers tokenizer, or None for bytes. Only the default template works with None.
        for_tools: Use the tokenizer's separate template for tool use, which always gets a list of tools.
    """

    def __init__(self, tokenizer: Any, *, for_tools: bool = False) -> None:
        source = tokenizer.chat_template["tool_use"] if for_tools else template_of(tokenizer)
        self._for_tools = for_tools
        self.source = re.sub(
            r"""strftime_now\(\s*(["'])(.*?)\1\s*\)""", lambda call: repr(TEMPLATE_DATE.strftime(call[2])), source
        )
        self._tokenizer = tokenizer
        self._for_bytes = ImmutableSandboxedEnvironment().from_string(DEFAULT_CHAT_TEMPLATE)
        self._needs_parts = False  # some templates of multimodal models render only lists of parts
        if MARK not in self.probe([USER, PLACEHOLDER], []):
            self._needs_parts = True
            self._needs_parts = MARK in self.probe([USER, PLACEHOLDER], [])

    def probe(self, messages: list[Message], tools: list[Any], **options: Any) -> str:
        """Return the result of `apply`, or an empty text if the template rejects the messages."""
        with suppress(RecordError):
            return self.apply(messages, tools, **options)
        return ""

    def apply(self, messages: list[Message], tools: list[Any], *, is_prompt: bool = False, **options: Any) -> str:
        """Render messages as inference would; with `is_prompt`, followed by the generation prompt.

        Raises:
            RecordError: If the template rejects the messages.
        """
        if self._tokenizer is None:
            return self._for_bytes.render(messages=messages, add_generation_prompt=is_prompt)
        if self._needs_parts:
            messages = [{**turn, "content": [{"type": "text", "text": turn["content"]}]} for turn in messages]
        try:
            text: str = self._tokenizer.apply_chat_template(
                messages,
                tools=tools if tools or self._for_tools else None,
                chat_template=self.source,
                add_generation_prompt=is_prompt,
                tokenize=False,
                **options,
            )
        except Exception as error:  # a template is a program and can raise anything
            raise RecordError(f"rejected by the chat template: {error!s:.200}") from error
        return text
