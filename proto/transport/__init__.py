"""ZeroMQ and in-memory transports, with authentication and connection limits."""
