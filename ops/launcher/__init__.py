"""The launcher behind `isles up`: run folder, process supervision and final results."""
