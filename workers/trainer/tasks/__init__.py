"""Built-in tasks, and defaults for custom ones."""
