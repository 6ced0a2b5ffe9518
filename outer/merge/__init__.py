"""Merge rules, the numeric backend and the pipeline that executes a merge."""
