"""Remember across restarts that the script changed its model in a way that the run cannot follow.

A restarted script counts its steps and epochs from zero. It might never reach that change again, and finish without it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.proto.errors import ManifestError

FILE_NAME: Final = "refused-change.txt"


def remembering(check_model: Callable[[], None], folder: Path | None, store: str) -> Callable[[], None]:
    """Return `check_model`, changed to note its error in the checkpoint folder.

    Raises ManifestError if the folder has such a note from the run in `store`.
    """
    if folder is None:
        return check_model
    path, noted = folder / FILE_NAME, ""
    with suppress(OSError):
        noted = path.read_text(encoding="utf-8", errors="replace")
    if noted.startswith(heading := f"{store}\n"):
        raise ManifestError(
            f"This worker has failed before: {noted.removeprefix(heading)} If the script no longer does that, delete "
            f"{path} to resume."
        )

    def check() -> None:
        try:
            check_model()
        except ManifestError as error:
            with suppress(OSError):
                path.write_text(heading + str(error), encoding="utf-8")
            raise

    return check
