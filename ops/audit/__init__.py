"""Checks of a run's guarantees against its store and logs, for `isles check`."""
