"""What a worker knows of its run."""

from dataclasses import dataclass, field
from typing import Any

from isles.proto.messages import Workload


@dataclass(kw_only=True)
class View:
    """`Learner` documents the fields that have its names. The defaults describe a new worker without a broker.

    `session.live_view` computes the fields for a worker in a run, and each collective call copies them to all ranks.
    """

    name: str
    budget: dict[str, Any]
    """The fields of the run record's budget."""
    state: dict[str, Any]
    """The result of `Learner.state_dict`."""
    shards: dict[int, int] = field(default_factory=dict)
    versions: dict[int, int] = field(default_factory=dict)
    workload: Workload | None = None
    step_block: tuple[int, dict[str, Any]] | None = None
    """The `serial` of the last request for step numbers that was answered, and the answer's fields."""
    data_seed: int = 0
    tokens: int = 0
    num_steps: int = 0
    progress: float = 0.0
    merged_progress: float = 0.0
    work_done: float = 0.0
    """All workers' work in the budget's unit, merged or not. Unlike `progress`, it falls when some is lost."""
    best_loss: float = float("inf")
    seconds_blocked: float = 0.0
    seconds_waited: float = 0.0
    scaling: tuple[float, float] = 1.0, 0.0
    """The number of workers and the run's peak rate, for step scaling."""
    decay_lengthening: float = 1.0
    """For `DecayWatch.follow`, like the next two."""
    unreported_decay: list[int] = field(default_factory=list)
    has_parameter_copies: bool = False
    budget_reached: bool = False
    is_finished: bool = False
    is_awaiting_shards: bool = False
    is_connected: bool = False
    is_validation_due: bool = False
    stays_not_finite: bool = False
    """Whether the worker has computed NaN for too long."""
    has_lost_broker: bool = False
    """Whether `broker_timeout_seconds` has expired."""
    has_constraints: bool = False
    """As in `RunState`."""
    is_at_rest: bool = False
    """Whether all workers have left their loops early, and the model holds the result of their work."""
    has_left: bool = False
    is_drained: bool = True
    holds_final: bool | None = None
    """The result of `Learner.load_final_weights`; None before that."""

    @property
    def num_peers(self) -> int:
        return self.workload.num_peers if self.workload else 0
