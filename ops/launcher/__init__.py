"""The launcher behind `isles up`."""
