"""Select a device, and handle its memory, its random numbers and forks."""
