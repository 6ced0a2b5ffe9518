"""The broker: routes messages, tracks membership and stores contributions and versions durably."""
