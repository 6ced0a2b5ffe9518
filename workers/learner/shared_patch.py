"""Wrap functions of another library for as long as any learner in this process needs that."""

from collections.abc import Callable
from contextlib import ExitStack
from threading import Lock
from typing import Any

from isles.workers.learner import private_names


class SharedPatch[User]:
    """Learners may add and remove themselves in any order, and in several threads.

    Args:
        wrappers: Key of `private_names.GLOBALS` -> a function that takes the former one and its arguments.
    """

    def __init__(self, **wrappers: Callable[..., Any]) -> None:
        self.users: tuple[User, ...] = ()
        """In the order in which they were added."""
        self._wrappers = wrappers
        self._undo = ExitStack()
        self._lock = Lock()

    def add(self, user: User) -> None:
        with self._lock:
            if not self.users:
                for name, wrapper in self._wrappers.items():
                    self._install(name, wrapper)
            self.users += () if any(one is user for one in self.users) else (user,)

    def remove(self, user: User) -> None:
        """Restore the functions if this was the last user. Idempotent."""
        with self._lock:
            self.users = tuple(one for one in self.users if one is not user)
            if not self.users:
                self._undo.close()

    def _install(self, name: str, wrapper: Callable[..., Any]) -> None:
        def wrapped(*arguments: Any, **options: Any) -> Any:
            return wrapper(former, *arguments, **options)

        def restore() -> None:
            if (present := private_names.replace(name, former)) is not wrapped:  # a profiler, say, has wrapped it since
                private_names.replace(name, present)

        former = private_names.replace(name, wrapped)
        self._undo.callback(restore)
