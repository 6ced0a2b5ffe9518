"""Fault injection into real runs, and measurement of its effects."""
