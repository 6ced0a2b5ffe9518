"""CURVE keys, key files, the allow-list and proofs for relayed messages."""
