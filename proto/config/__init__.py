"""Settings loading and timeout validation."""
