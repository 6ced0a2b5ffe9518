"""Draw batches of examples from leased shards, from one source or a mixture."""
