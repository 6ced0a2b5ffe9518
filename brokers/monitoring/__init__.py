"""Run status and health alerts."""
