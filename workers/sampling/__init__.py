"""Draw batches of examples from leased shards."""
