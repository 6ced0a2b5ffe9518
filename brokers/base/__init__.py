"""What all layers of a broker or relay share: events, instructions, sessions and limits."""
