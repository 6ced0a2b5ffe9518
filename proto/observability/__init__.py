"""Structured logging and the registry of log events."""
