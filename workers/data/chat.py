"""Turn chats into examples."""

from __future__ import annotations

from typing import Final

from isles.workers.data.chat_template import DEFAULT_CHAT_TEMPLATE, read_chat_template
from isles.workers.data.chat_v1 import ChatRenderer

__all__ = ["CHAT_LAYOUTS", "DEFAULT_CHAT_TEMPLATE", "ChatRenderer", "read_chat_template"]

CHAT_LAYOUTS: Final = frozenset({"instruction", "messages", "sharegpt"})
"""Layouts whose examples are rendered through the chat template."""
