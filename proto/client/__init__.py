"""Client side of the broker protocol: sessions, retries, transfers and relay failover."""
