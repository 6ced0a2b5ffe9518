"""Keep a module's hook out of its pickles and deep copies, which then need neither the learner nor isles.

torch copies a module's hooks with it, and has no way to exclude one. Its global hooks are not copied, but those that
run before a forward pass get no keyword arguments, and there are none for `load_state_dict`.
"""

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch.utils.hooks import RemovableHandle


@contextmanager
def uncopied(handle: RemovableHandle) -> Iterator[None]:
    """Hide a hook from copies for a block, and then remove it.

    The module's tables stay the same objects, to which the script's own handles refer. Each gets a `__reduce_ex__`,
    which pickle and `copy` look up on the instance.
    """
    tables = [table for reference in (handle.hooks_dict_ref, *handle.extra_dict_ref) if (table := reference())]
    for table in tables:
        vars(table).setdefault("hidden", set()).add(handle.id)
        vars(table)["__reduce_ex__"] = partial(_reduce, table)
    try:
        yield
    finally:
        handle.remove()
        for table in tables:
            table.hidden.remove(handle.id)
            if not table.hidden:
                del table.hidden, table.__reduce_ex__


def _reduce(table: Any, _protocol: int) -> tuple[Any, ...]:
    return OrderedDict, (), None, None, iter([item for item in table.items() if item[0] not in table.hidden])
