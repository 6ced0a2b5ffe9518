"""Administration of a run: key management and settings changes."""
