"""Access to model tensors: inspection, flat vectors, snapshots and device selection."""
