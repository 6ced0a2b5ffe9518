"""Alerts, the run's history and timeline, and what other processes report about themselves."""
