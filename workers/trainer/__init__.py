"""The built-in trainer, which uses the learner as a script would. Start at `training/worker.py`."""
