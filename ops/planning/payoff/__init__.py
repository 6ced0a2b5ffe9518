"""Predict whether a fleet reaches a loss sooner than its fastest machine, and what would change that."""
