"""Track which pages are open, so that a server that ends with its run can show them how the run has ended."""

import threading
import time
from typing import Final

ABSENT_SECONDS: Final = 8.0
"""A page that has not asked for this long was closed. One in a background tab asks every 5 to 7 s."""
CHECK_SECONDS: Final = 0.1


class Viewers:
    """The revision of the view that each open page shows. Thread-safe."""

    def __init__(self) -> None:
        self._shown: dict[str, tuple[str, float]] = {}
        self._changed = threading.Condition()

    def note(self, page: str, revision: str) -> None:
        """Record a page's request for the view after this revision."""
        with self._changed:
            self._shown = self._present() | {page: (revision, time.monotonic())}
            self._changed.notify_all()

    @property
    def is_empty(self) -> bool:
        with self._changed:
            return not self._present()

    def wait_until_shown(self, revision: int) -> None:
        """Wait until all open pages show a revision, but at most as long as a page may be absent."""
        deadline = time.monotonic() + ABSENT_SECONDS
        with self._changed:
            while time.monotonic() < deadline and any(one != str(revision) for one, _ in self._present().values()):
                self._changed.wait(CHECK_SECONDS)

    def _present(self) -> dict[str, tuple[str, float]]:
        return {page: one for page, one in self._shown.items() if time.monotonic() - one[1] < ABSENT_SECONDS}
