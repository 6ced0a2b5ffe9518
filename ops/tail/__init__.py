"""`isles tail`: read log lines, filter them, fold routine events and print one line per event."""
