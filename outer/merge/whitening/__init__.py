"""Whitening of the merged delta. Start at `tiles`; `adaptive` and `wide` build on it."""
