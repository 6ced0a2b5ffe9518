"""Simulators of training goodput under hardware failures."""
