"""Choose the order in which a worker reads its private data. Its position in that order is its step count."""

from contextlib import suppress
from pathlib import Path
from typing import Final

from pydantic import BaseModel, ValidationError

from isles.proto.runtime.atomic_files import atomic_write

ORDER_NAME: Final = "data-order.json"


class Order(BaseModel):
    """The order of one start of a worker."""

    seed: int
    first_step: int
    step_examples: int | None


def resume_order(folder: Path | None, new: Order, public_seed: int) -> int:
    """Return the last start's seed if the checkpoint has a later position in its order, else the new one. Save it.

    Args:
        folder: The learner's checkpoint folder.
        new: The order to use if there is none to continue.
        public_seed: The seed of checkpoints from before 0.11.0, which saved none.
    """
    if folder is None:
        return new.seed
    try:
        last = Order.model_validate_json((folder / ORDER_NAME).read_bytes())
    except FileNotFoundError:
        last = Order(seed=public_seed, first_step=0, step_examples=new.step_examples)
    except OSError, ValidationError:
        last = new
    # A worker that keeps dying before its next checkpoint must not repeat the rows after the last one either.
    if new.first_step > last.first_step and new.step_examples == last.step_examples:
        new = new.model_copy(update={"seed": last.seed})
    with suppress(OSError):  # the checkpoints report a full disk, and training goes on
        atomic_write(folder / ORDER_NAME, new.model_dump_json().encode())
    return new.seed
