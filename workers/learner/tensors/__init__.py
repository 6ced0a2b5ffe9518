"""Access to model tensors: inspection, flat vectors, exact values and windows."""
