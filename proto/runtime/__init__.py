"""Plumbing for every process: clocks, files, digests, quantities and the limits of the machine."""
