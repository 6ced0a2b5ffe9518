"""Differential privacy for `Learner`, through Opacus."""
