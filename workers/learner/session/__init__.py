"""The implementation of `Learner`: its sessions for one process and for several ranks, and their components."""
