"""Code shared by all isles processes: wire protocol, codecs, transports, authentication and configuration."""
