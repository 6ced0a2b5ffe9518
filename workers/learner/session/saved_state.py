"""What `Learner.state_dict` puts into a user's own checkpoint."""

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import BaseModel, Field, ValidationError

from isles.proto.errors import UsageError, place_of
from isles.proto.messages import SHARDS_MAX, Count


class SavedState(BaseModel):
    """A learner's counters. It has no parameters: a learner that resumes from it takes the run's newest ones."""

    format: Literal[1] = 1
    run: str
    store: str
    num_steps: Count
    tokens: Count
    cursor: dict[Annotated[int, Field(ge=0, lt=SHARDS_MAX)], Count]
    is_copy_by_key: dict[str, bool]
    """Optimizer state key -> whether it holds copies of the parameters."""
    num_rollbacks: Count = 0
    """The run's rollbacks that the learner had followed. After a further one, its optimizer state is dropped."""


def parse_state(state: Mapping[str, Any]) -> SavedState:
    """Validate the argument of `load_state_dict`. Raises UsageError."""
    try:
        return SavedState.model_validate(state)
    except ValidationError as error:
        fault = error.errors(include_url=False, include_input=False)[0]
        raise UsageError(
            f"Invalid worker state ({place_of(fault['loc'])}: {fault['msg']}). Pass the result of state_dict()."
        ) from error
