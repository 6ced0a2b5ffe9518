"""Validation and outlier detection for contributions."""
