"""Callbacks and a sampler that connect training frameworks to a run."""
