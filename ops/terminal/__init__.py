"""Terminal output: number formats, the live display, summaries and plots."""
