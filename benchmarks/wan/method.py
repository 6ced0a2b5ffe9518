"""The hooks by which a synchronisation method joins the training loop of `loss_learner.py`."""

from typing import Protocol


class Method(Protocol):
    """A synchronisation method's hooks into the training loop."""

    def after_step(self) -> None:
        """Run after the inner optimizer."""

    def barrier(self) -> None:
        """Wait at a barrier, if the method has one."""

    def versions(self) -> int:
        """Return the number of fragment versions that this learner has applied."""

    def close(self) -> None:
        """Release the method's resources."""


class Alone:
    """No synchronisation."""

    def after_step(self) -> None:
        """Nothing to do."""

    def barrier(self) -> None:
        """Nothing to do."""

    def versions(self) -> int:
        return 0

    def close(self) -> None:
        """Nothing to end."""
