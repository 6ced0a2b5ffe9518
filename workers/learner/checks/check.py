"""The life cycle of a check."""

from contextlib import ExitStack

from isles.workers.learner.sync.events import StepReport


class Check:
    """Watches one thing on the training thread of every rank, and must not communicate with the others.

    It refuses by raising ScriptError, or ManifestError for a change of the model. Either fails the run.
    """

    def __init__(self) -> None:
        self._hooks = ExitStack()

    def start(self) -> None:
        """Install the hooks. The model holds the run's weights by now."""

    def after_step(self, step: StepReport) -> None:
        """Look at a step of this rank before it is counted. It should seldom wait for the device."""

    def before_checkpoint(self) -> None:
        """Look at the model before the learner saves, sends or changes its values. A drain does so after `close`."""

    def close(self) -> None:
        """Remove the hooks. Idempotent."""
        self._hooks.close()
