"""Submit the work and save when a signal stops the process. Start at `signals.py`."""
