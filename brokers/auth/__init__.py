"""Client authentication and the allow-list."""
