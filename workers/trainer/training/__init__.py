"""The built-in trainer: worker process, inner step and derived run settings."""
