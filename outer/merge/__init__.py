"""The arithmetic of a version: merge rules, whitening and the Nesterov step, behind `interface`."""
