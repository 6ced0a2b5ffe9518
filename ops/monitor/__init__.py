"""Read-only access to a run's status, logs and version history."""
