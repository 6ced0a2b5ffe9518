"""Set a script's learning rates from the run's progress. Start at `driver.py`."""
