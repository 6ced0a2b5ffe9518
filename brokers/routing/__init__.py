"""The home broker's message handlers."""
