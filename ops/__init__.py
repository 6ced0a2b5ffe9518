"""Operator tools: command line, local launcher, monitoring, fault injection, simulation and planning."""
