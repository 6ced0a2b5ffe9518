"""What a worker tells `isles plan` after its trial. This module loads no tensor library."""

from typing import Annotated, Final, Literal

from pydantic import BaseModel, ConfigDict, Field

from isles.proto.run.record import Budget, Features, NotNegative, Positive, SyncSettings, TokenUnit

TRIAL_VARIABLE: Final = "_ISLES_TRIAL"
"""Set in a trial: a file whose lock holds the workers back until all are ready, or `NO_BARRIER`."""
NO_BARRIER: Final = "-"

_Count = Annotated[int, Field(ge=0, le=2**53)]


class TrialReport(BaseModel):
    """One worker's speed, and the run that it would have started."""

    model_config = ConfigDict(frozen=True)

    num_steps: _Count
    """The steps that were timed. The next three fields are their means."""
    step_seconds: Positive
    cpu_seconds: NotNegative
    tokens_per_step: NotNegative
    is_on_cpu: bool
    pause_seconds: NotNegative | None = None
    """The time for which a round holds a GPU up, per value, if it was measured."""

    num_values: _Count
    largest_values: _Count
    num_fragments: _Count
    learning_rate: NotNegative
    rate_limit: NotNegative

    budget: Budget
    unit: TokenUnit
    sync: SyncSettings
    features: Features
    min_rounds: _Count | Literal["auto"]
    bandwidth_mbit: Positive | None
    num_examples: _Count
    """This and the next two describe private data, and are otherwise 0."""
    tokens_per_epoch: _Count
    epochs: NotNegative
