"""Round logic: the state machine, quorum, grace window, weights and merge records."""
