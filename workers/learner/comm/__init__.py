"""Communication with the broker: joining, delta encoding, version downloads and the network thread."""
