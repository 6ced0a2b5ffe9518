"""Learners that span several ranks: DDP, DTensor sharding and pipeline stages."""
