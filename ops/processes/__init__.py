"""Start child processes, and decide whether one that has exited should start again."""
