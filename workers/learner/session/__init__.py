"""The implementation of `Learner`: its sessions with and without a broker, and their components."""
