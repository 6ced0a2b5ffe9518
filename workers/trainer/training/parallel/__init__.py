"""Data parallelism inside one `isles worker`: its ranks, DDP and FSDP2."""
