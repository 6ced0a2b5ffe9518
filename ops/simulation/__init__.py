"""Deterministic fault simulation of the production state machines, without real clocks, sockets or threads."""
