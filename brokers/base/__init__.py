"""Events, instructions, sessions and limits, shared by all layers of a broker or relay."""
