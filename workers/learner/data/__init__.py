"""Divide a data set or a stream among the workers, by shards that the broker leases."""
