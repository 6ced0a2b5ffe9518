"""Draw batches from several sources, and load their blocks in the background."""
