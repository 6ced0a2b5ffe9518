"""Shared benchmark helpers for host information, baselines and paired timing."""
