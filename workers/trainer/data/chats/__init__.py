"""Render chats with a model's chat template, and mask all but the replies."""
