"""The home broker's state machine: the router, its state, and the handlers that change that state."""
