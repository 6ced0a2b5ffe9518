"""`Learner.steps`, `Learner.epochs` and `Learner.share`: loops whose counters are the run's.

A *pass* is one turn of the script's innermost loop: a step number, or a batch. Start at `run_loop.py`.
"""
