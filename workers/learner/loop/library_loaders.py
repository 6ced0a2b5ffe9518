"""Let Accelerate and Lightning Fabric take a shared loader where they take a `DataLoader`.

They go by its type, so they would pass it over, refuse it, or build a loader that is not shared from its attributes.
The replacements stay for the life of the process, and change nothing for any other loader.
"""

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, Final

from isles.proto.errors import UsageError
from isles.workers.learner.loop.shared_loader import SharedLoader

WRAPPING_METHODS: Final = (
    ("accelerate", "Accelerator", "prepare"),
    ("accelerate", "Accelerator", "prepare_data_loader"),
    ("lightning.fabric", "Fabric", "setup_dataloaders"),
    ("lightning_fabric", "Fabric", "setup_dataloaders"),
)
"""Each returns its one argument in a wrapper, or a sequence with all of them."""

_REPLACEMENTS: Final = set[object]()


def adapt_libraries() -> None:
    """Replace the functions of those libraries that the script has imported. Idempotent."""
    for module, name, method in WRAPPING_METHODS:
        owner = getattr(sys.modules.get(module), name, None)
        if (former := getattr(owner, method, None)) is not None and former not in _REPLACEMENTS:
            setattr(owner, method, _wrapping(former))
    skip = getattr(sys.modules.get("accelerate"), "skip_first_batches", None)
    if skip is not None and skip not in _REPLACEMENTS:
        replacement = _skipping(skip)
        for imported in list(sys.modules.values()):  # a script may have imported the function by its name
            if getattr(imported, "__dict__", {}).get("skip_first_batches") is skip:
                vars(imported)["skip_first_batches"] = replacement


def _wrapping(former: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the script's loader inside the shared one, as if it had been wrapped before `share`."""

    @wraps(former)
    def method(owner: object, /, *given: Any, **options: Any) -> Any:
        shared = {index: one for index, one in enumerate(given) if type(one) is SharedLoader}
        if not shared:
            return former(owner, *given, **options)
        if any(one.has_loop for one in shared.values()):
            raise UsageError(
                f"{former.__name__} got a shared loader after the loop has joined the run. Call it before "
                "learner.steps or learner.epochs."
            )
        plain = [one.script_loader.original if index in shared else one for index, one in enumerate(given)]
        returned = former(owner, *plain, **options)
        has_several = len(given) > 1 and isinstance(returned, list | tuple)
        results = list(returned) if has_several else [returned]
        for index, one in shared.items():
            one.script_loader.look_into(results[index])
            results[index] = one
        return type(returned)(results) if has_several else results[0]

    _REPLACEMENTS.add(method)
    return method


def _skipping(former: Callable[..., Any]) -> Callable[..., Any]:
    """Skip nothing in a shared loader, which goes on where the run is."""

    @wraps(former)
    def skip_first_batches(dataloader: Any, *others: Any, **options: Any) -> Any:
        return dataloader if type(dataloader) is SharedLoader else former(dataloader, *others, **options)

    _REPLACEMENTS.add(skip_first_batches)
    return skip_first_batches
