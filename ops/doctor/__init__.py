"""Connection diagnostics for `isles doctor`."""
