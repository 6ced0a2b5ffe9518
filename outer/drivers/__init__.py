"""Caching, checkpointing, recovery and replay of fragment states."""
