"""The learner, which connects any training loop to a run. Start at `learner.py`."""
