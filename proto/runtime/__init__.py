"""Clocks, atomic file writes and lightweight dataclasses."""
