"""Capacity and goodput estimates for planned runs."""
