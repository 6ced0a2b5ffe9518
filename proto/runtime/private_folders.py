"""Keep keys, rows and weights away from the machine's other users, and out of git."""

import os
import re
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

FOLDER_MODE: Final = 0o700
OTHERS: Final = stat.S_IRWXG | stat.S_IRWXO
IGNORE_FILE: Final = ".gitignore"


def make_private(folder: Path) -> None:
    """Create a folder that holds only the files of isles, or close one that exists, and hide it from git.

    Raises OSError only if it cannot be created: a read-only disk, or one without permissions, stays usable.
    """
    folder.mkdir(mode=FOLDER_MODE, parents=True, exist_ok=True)
    with suppress(OSError):
        if (mode := stat.S_IMODE(folder.stat().st_mode)) & OTHERS:
            folder.chmod(mode & ~OTHERS)
    ignore_in_git(folder, "*")


def ignore_in_git(folder: Path, pattern: str) -> None:
    """Add a line to the folder's `.gitignore`, unless it has that line or cannot be written."""
    line, flags = os.fsencode(pattern), os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC
    with suppress(OSError), open(os.open(folder / IGNORE_FILE, flags, 0o666), "r+b") as file:
        if line not in (content := file.read()).splitlines():
            file.write((b"\n" if content and not content.endswith(b"\n") else b"") + line + b"\n")


def ignore_file_in_git(path: Path) -> None:
    """Hide one file from git, in a folder that may hold the user's own."""
    ignore_in_git(path.parent, "/" + re.sub(r"[\\*?[ ]", r"\\\g<0>", path.name))
