"""Give each copy of a seeded script its own random numbers and order of rows."""
