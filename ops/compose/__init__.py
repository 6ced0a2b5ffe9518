"""The entry point, settings and checks of the Compose services. Start at `container.py`."""
