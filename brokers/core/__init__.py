"""The rules of a run: the ledger, membership, leases, sites, retention, its status and its end."""
