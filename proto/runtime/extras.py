"""Say how to install an extra, for the way in which isles itself was installed."""

import shlex
import sys


def install_text(extra: str) -> str:
    """Continue "Run" with the command. Only this interpreter's pip finds the installed isles, which is not on PyPI."""
    if "-packages/isles/" not in __file__:  # no look at the disk, because state machines import this
        return f"`pip install -e '.[{extra}]'` in the isles checkout"
    return f"`{shlex.quote(sys.executable)} -m pip install 'isles[{extra}]'`"
