"""Client authentication, the allow-list, key revocation and quarantine."""
