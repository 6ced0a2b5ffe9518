"""The learner's sync state machine, its pending deltas and the executor of its instructions."""
