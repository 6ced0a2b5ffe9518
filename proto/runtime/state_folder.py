"""The folder for what a user's processes must keep between runs."""

import os
from pathlib import Path


def state_folder() -> Path:
    """Return `$XDG_STATE_HOME/isles`. It may not exist, and is a relative path if the user has no home folder."""
    return Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"), "isles")
