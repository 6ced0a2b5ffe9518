"""The I/O of the outer: fetching, merging, committing, checkpointing and recovering each fragment."""
