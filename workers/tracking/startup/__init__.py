"""A folder that launchers put on a script's PYTHONPATH, so that Python runs its `sitecustomize` before the script."""
