"""Training data: sources, readers, tokenisation, caching and sharding."""
