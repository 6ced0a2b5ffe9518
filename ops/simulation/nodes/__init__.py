"""Simulated brokers, relays, learners and outers."""
