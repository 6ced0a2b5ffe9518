"""Fork the tests' Python processes from a server that has imported the libraries once. Linux only.

`subprocess.Popen` is patched, so neither the tests nor the product know of it. The caller adopts each forked process,
which makes it a real child: exit codes, signals, process groups and CPU time work as usual. Each forked process gets a
server of its own, so the workers of `isles up` and the ranks of torchrun are forked too.

- `client` chooses the commands, also behind `ip netns exec`, and asks the server.
- `preload` imports the libraries, and refuses an environment in which they would have been imported differently.
- `server` forks, and turns the copy into the requested process.

All other processes have a cold start, which is an ordinary one. Forked processes share one hash seed, hold torch in
memory, and do not notice a missing import. They have the server's resource limits and niceness, and do not flush files
that they leave open. Mark a test `cold_start` if that matters. `TEST_COLD_START=1` marks all.
"""
