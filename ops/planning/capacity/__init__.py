"""Bandwidth, memory, disk and cost estimates for `isles plan`."""
