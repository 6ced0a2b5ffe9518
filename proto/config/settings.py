"""The settings sections that belong to no single component: `run`, and `task` for a custom task."""

from typing import Annotated, Final, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

from isles.proto.config.traits import Flag
from isles.proto.run.ids import Name
from isles.proto.run.record import BUDGET_MAX, Budget

DEFAULT_RUN: Final = "main"
DEFAULT_TOKENS: Final = 1_600_000
"""Token budget of a run that sets no budget."""


class RunSettings(BaseModel):
    """Identity, task and budget of a run, set by the process that creates it."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    id: Name = Field(default=DEFAULT_RUN, description="name of the run; processes of other runs are refused")
    seed: Annotated[int, Field(ge=0, lt=2**63), Flag()] = Field(
        default=1, description="random seed for the initial parameters and the data order"
    )
    task: Annotated[str, Field(min_length=1, max_length=256), Flag()] = Field(
        default="gpt", description="training task: gpt, hf (implied by --model), or a custom module:function"
    )
    tokens: Annotated[Annotated[int, Field(ge=1, le=BUDGET_MAX)] | None, Flag()] = Field(
        default=None,
        description="budget in merged tokens; with no budget, one epoch for --model (three for a text classifier) "
        f"and {DEFAULT_TOKENS} otherwise",
    )
    rounds: Annotated[Annotated[int, Field(ge=1, le=BUDGET_MAX)] | None, Flag()] = Field(
        default=None, description="budget in committed rounds, summed over the fragments, instead of tokens"
    )
    epochs: Annotated[
        Annotated[float, Field(gt=0, le=1_000_000, allow_inf_nan=False)] | None, Flag(aliases=("--num-train-epochs",))
    ] = Field(default=None, description="budget in passes over the training set, instead of tokens")
    learners: Annotated[int, Field(ge=1, le=100_000)] = Field(
        default=4, description="expected number of workers; used only to derive the sync interval of a short run"
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        given = list(self.model_dump(include={"tokens", "rounds", "epochs"}, exclude_none=True))
        if len(given) > 1:
            raise ValueError(f"run.{given[0]} and run.{given[1]} are two budgets for one run: give only one of them")
        return self

    @property
    def budget(self) -> Budget:
        """The budget in tokens or rounds. A budget in epochs needs the data; see `workers.training.run_plan`."""
        if self.rounds is not None:
            return Budget(rounds=self.rounds)
        return Budget(tokens=self.tokens or DEFAULT_TOKENS)


class CustomTaskSettings(BaseModel):
    """The `task` section of a custom task. Accepts any key; the task validates it."""

    model_config = ConfigDict(frozen=True, extra="allow")
