"""The outer optimizer service, which screens and merges contributions into new versions."""
