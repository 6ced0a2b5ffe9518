"""The learner's sync state machine and its pending deltas."""
