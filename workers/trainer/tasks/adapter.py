"""Give any object that has the members of a task the interface of `BaseTask`. Imports no tensor library."""

from typing import Any, Final

from isles.workers.trainer.tasks.base import MEMBERS, REQUIRED, BaseTask, defines

PROTOCOL_MEMBERS: Final = frozenset(
    {
        *REQUIRED, "collate", "count_targets", "count_tokens", "data_summary", "data_warnings", "is_fine_tuning",
        "num_train_examples", "private_data", "shared_settings", "supports_autocast", "tokens_per_epoch",
        "validation_metrics",
    }
)  # fmt: skip
"""What is read from an object that is no `BaseTask`. Its other members, such as `save`, may mean something else."""


class TaskAdapter(BaseTask):
    """Looks each member up in the user's object first, then in the defaults."""

    def __init__(self, own: Any) -> None:
        self._own = own

    def __getattribute__(self, name: str) -> Any:
        if name in MEMBERS or name in PROTOCOL_MEMBERS:
            own = super().__getattribute__("_own")
            if (name in PROTOCOL_MEMBERS or isinstance(own, BaseTask)) and defines(own, name):
                return getattr(own, name)
        return super().__getattribute__(name)

    def __getattr__(self, name: str) -> Any:
        if hasattr(type(self), name):  # a default raised AttributeError, whose cause must not be hidden
            return super().__getattribute__(name)
        return getattr(super().__getattribute__("_own"), name)

    @property
    def exports_folder(self) -> bool:
        return isinstance(self._own, BaseTask) and self._own.exports_folder

    @property
    def can_sample(self) -> bool:
        return defines(self._own, "sample")


def as_task(task: object) -> BaseTask:
    """Return a task that has the defaults of `BaseTask` for the optional members."""
    return task if isinstance(task, BaseTask) else TaskAdapter(task)
