"""What the processes of a run share: its record, its model's manifest, and the names and settings in them."""
