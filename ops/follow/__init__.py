"""Follow a run through its broker: progress, events, the final model and the summary."""
