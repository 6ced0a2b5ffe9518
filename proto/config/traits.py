"""Marks that give a setting's scope and flag. Lists of setting names are derived from these marks.

    lora_dropout: Annotated[float, Field(ge=0, lt=1), Trait.NEEDS_LORA] = Field(default=0.0, description="...")

pydantic ignores the marks, so they change neither validation nor schemas.
"""

from dataclasses import dataclass
from enum import Enum, auto

from pydantic import BaseModel


class Trait(Enum):
    """Where a setting applies. A `task` setting without a trait is stored in the run and equal on all workers."""

    PATH = auto()
    """May name local files. `isles up` copies those of a `task` setting to SSH hosts, and never records the path."""
    LOCAL = auto()
    """Holds on one machine only, so a process takes it neither from the run nor from a launcher elsewhere."""
    PER_WORKER = auto()
    """Stored in the run as a default, from which a worker may differ."""
    CUSTOM_PER_WORKER = auto()
    """May differ between the workers of a custom task, unless the task lists it in its own `settings`."""
    BY_WORKER_NAME = auto()
    """A `task` setting that `--set worker.NAME.KEY=VALUE` gives to one worker."""
    PER_SOURCE = auto()
    """Says how records are read, with one value for all sources of `--data` or one for each."""
    LOCKSTEP = auto()
    """A `worker` setting on which the training loop branches, so all ranks of a worker must agree on it."""
    AFFECTS_MEMORY = auto()
    """Changes a worker's memory, so `isles plan` takes it."""
    NEEDS_GPT = auto()
    """Refused with `--model`."""
    NEEDS_MODEL = auto()
    """Refused without `--model`."""
    NEEDS_LORA = auto()
    """Refused without `--model` and `--lora-rank`."""
    NEEDS_HOSTS = auto()
    """Refused without `--hosts`."""
    DEFAULT_VARIES = auto()
    """The default depends on other settings. The description says how, and help shows no single value."""
    ON_CARD = auto()
    """Listed in the model card."""
    ON_CARD_IF_SET = auto()
    """Listed in the model card if the run has a value for it."""


class Flag:
    """Gives a setting the same flag in every command, and makes `isles up` offer it.

    Without this mark, the flag is `--name` for `task` settings and in the section's own command, and `--section.name`
    elsewhere.

    Args:
        name: The flag; by default `--name`.
        aliases: The flags of other trainers for the same setting.
    """

    def __init__(self, name: str = "", *, aliases: tuple[str, ...] = ()) -> None:
        self.name = name
        self.aliases = aliases


@dataclass(frozen=True, slots=True)
class HubSource:
    """Marks a setting that names a local path or a repository on the Hugging Face Hub."""

    prefix: str
    """Precedes the repository's name in the run record."""
    revision: str
    """The setting that holds its branch, tag or commit."""


def names_with(model: type[BaseModel], *traits: Trait) -> tuple[str, ...]:
    """Return the names of the settings that have any of `traits`, in the order of their declaration."""
    return tuple(name for name, field in model.model_fields.items() if any(mark in traits for mark in field.metadata))


def marks_of[Mark](model: type[BaseModel], kind: type[Mark]) -> dict[str, Mark]:
    """Return the marks of one class, such as `Flag`, by the name of their setting."""
    fields = model.model_fields.items()
    return {name: mark for name, field in fields for mark in field.metadata if isinstance(mark, kind)}
