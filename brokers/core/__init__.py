"""The broker's state machine: routing, sessions, membership, leases, the ledger and retention."""
