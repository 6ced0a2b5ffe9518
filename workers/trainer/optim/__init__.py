"""Inner optimizers and learning-rate schedules of the built-in tasks."""
